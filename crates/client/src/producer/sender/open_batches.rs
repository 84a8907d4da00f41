//! Sends the batches that are not full, without a timer.

use tokio::{sync::mpsc, task::yield_now, time::Instant};

use super::{Command, Event, Sender};

/// A busy program always has more records.
const MAX_YIELDS: usize = 4;

impl Sender {
    /// Notes a pipeline whose open batch may leave.
    pub(super) fn line_up(&mut self, index: usize) {
        if self.is_due(index) {
            self.due.insert(index);
        }
    }

    fn is_due(&self, index: usize) -> bool {
        let pipeline = self.pipelines.get(&index);
        let due = pipeline.and_then(|it| it.open_batch_due(&self.accumulator.config));
        due.is_some_and(|due| due <= Instant::now())
    }

    /// Lets the tasks that are ready add their records. An acknowledgement wakes
    /// many of them, and the first would otherwise make the others wait for a second round.
    pub(super) async fn gather(
        &mut self,
        commands: &mut mpsc::UnboundedReceiver<Command>,
        events: &mut mpsc::UnboundedReceiver<Event>,
    ) {
        for _ in 0..MAX_YIELDS {
            let free_bytes = self.accumulator.buffer_space.available_permits();
            yield_now().await;
            // Only what is there, so that a steady flow does not hold the batches back.
            for _ in 0..events.len() {
                events
                    .try_recv()
                    .into_iter()
                    .for_each(|it| self.on_event(it));
            }
            for _ in 0..commands.len() {
                commands
                    .try_recv()
                    .into_iter()
                    .for_each(|it| self.on_command(it));
            }
            if self.accumulator.buffer_space.available_permits() == free_bytes {
                return;
            }
        }
    }

    pub(super) fn send_due(&mut self) {
        while let Some(index) = self.due.pop_first() {
            if let Some(pipeline) = self.pipelines.get(&index).filter(|_| self.is_due(index)) {
                pipeline.partition.flush();
                self.drive(index);
            }
        }
    }
}

//! Sends the batches that are not full, in waves.

use tokio::{sync::mpsc, task::yield_now, time::Instant};

use super::{Command, Event, Sender};

/// A busy program always has more records.
const MAX_YIELDS: usize = 4;

impl Sender {
    /// Notes a pipeline whose open batch may leave, now or with the next wave.
    pub(super) fn line_up(&mut self, index: usize, now: Instant) {
        if self.is_due(index, now)
            && let Some(pipeline) = self.pipelines.get_mut(&index)
        {
            pipeline.held_until = self.wave.hold(index, now);
            if pipeline.held_until.is_none() {
                self.due.insert(index);
            }
        }
    }

    /// Lines up the next wave if a response completes the last one.
    pub(super) fn count_answer(&mut self, index: usize, correlation_id: u64) {
        let pipeline = self.pipelines.get(&index);
        let Some(sent_at) = pipeline.and_then(|it| it.sent_at(correlation_id)) else {
            return;
        };
        let now = Instant::now();
        self.wave.on_answer(index, now - sent_at);
        self.line_up_held(now);
    }

    fn line_up_held(&mut self, now: Instant) {
        for index in self.wave.release(now) {
            if let Some(pipeline) = self.pipelines.get_mut(&index) {
                pipeline.held_until = None;
                self.due.insert(index);
            }
        }
    }

    fn is_due(&self, index: usize, now: Instant) -> bool {
        let pipeline = self.pipelines.get(&index);
        let due = pipeline.and_then(|it| it.open_batch_due(&self.accumulator.config));
        due.is_some_and(|due| due <= now)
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
        let now = Instant::now();
        self.line_up_held(now);
        for index in std::mem::take(&mut self.due) {
            if let Some(pipeline) = self.pipelines.get(&index)
                && self.is_due(index, now)
            {
                pipeline.partition.flush();
                self.wave.join(index, now);
            }
            self.drive(index);
        }
    }
}

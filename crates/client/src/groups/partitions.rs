//! Splits the records of a group member by partition.

use std::{
    collections::HashMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures::Stream;
use parking_lot::Mutex;
use quipu_model::Cursor;
use tokio::runtime::Handle;

use super::{
    config::TopicPartition,
    consumer::GroupConsumer,
    membership::Event,
    owned::Ownership,
    partition_stream::{Lane, PartitionStream},
    tracker::RecordTracker,
};
use crate::Result;

impl GroupConsumer {
    /// Returns a stream for each partition, whenever the group assigns one to this member.
    ///
    /// Process the partitions concurrently and each of them in order, and the records of a key
    /// stay in order. A slow partition does not delay the others. A record counts as processed
    /// only when its token is finished, by the rules of a [`RecordTracker`].
    ///
    /// The returned stream fetches the records of all partitions, so keep polling it, as
    /// `try_for_each_concurrent(None, …)` does. Dropping it ends their streams, and the consumer
    /// continues with the records that they have not returned.
    ///
    /// `examples/concurrent.rs` is a complete program.
    pub fn partitions(&mut self) -> Partitions<'_> {
        let mut partitions = Partitions {
            member: self,
            lanes: HashMap::new(),
            paused: Vec::new(),
            new: Vec::new(),
        };
        let owned = partitions.member.positions.ownerships();
        let owned: Vec<_> = owned.map(|(name, it)| (name.clone(), it)).collect();
        partitions.open(&owned);
        partitions
    }
}

/// The stream that [`GroupConsumer::partitions`] returns. It has the errors of its consumer.
#[derive(Debug)]
#[must_use = "streams do nothing unless they are polled"]
pub struct Partitions<'a> {
    member: &'a mut GroupConsumer,
    lanes: HashMap<TopicPartition, (Arc<Mutex<Lane>>, Ownership)>,
    /// The partitions whose lanes are full.
    paused: Vec<TopicPartition>,
    /// The streams that the application has not taken yet.
    new: Vec<PartitionStream>,
}

impl Partitions<'_> {
    fn open(&mut self, assigned: &[(TopicPartition, Ownership)]) {
        for (partition, ownership) in assigned {
            self.close(partition);
            let (lane, progress) = (Arc::default(), Arc::clone(&self.member.progress));
            self.lanes
                .insert(partition.clone(), (Arc::clone(&lane), *ownership));
            self.new.push(PartitionStream {
                partition: partition.clone(),
                ownership: ownership.number,
                lane,
                tracker: RecordTracker { progress },
            });
        }
    }

    fn close(&mut self, partition: &TopicPartition) {
        self.paused.retain(|it| it != partition);
        if let Some((lane, _)) = self.lanes.remove(partition) {
            lane.lock().close();
        }
    }

    /// A lane closes before the member releases its partition, which waits for returned records.
    fn apply_events(&mut self, cx: &mut Context<'_>) -> Result<()> {
        while !self.member.is_finished
            && let Poll::Ready(event) = self.member.events.poll_recv(cx)
        {
            match &event {
                Some(Event::Assigned(assigned)) => self.open(assigned),
                Some(Event::Revoked(gone) | Event::Lost(gone)) => {
                    gone.iter().for_each(|it| self.close(it));
                }
                Some(Event::Failed(_)) | None => {
                    for (lane, _) in self.lanes.values() {
                        lane.lock().close();
                    }
                }
            }
            self.member.apply_event(event).map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Moves the fetched records into the lanes.
    fn feed(&mut self, cx: &mut Context<'_>) -> Result<()> {
        let (consumer, lanes) = (&mut self.member.consumer, &self.lanes);
        loop {
            let has_room = |name: &mut TopicPartition| {
                lanes.get(name).is_some_and(|it| it.0.lock().poll_room(cx))
            };
            for (topic, partition) in self.paused.extract_if(.., has_room) {
                consumer.resume(&topic, partition)?;
            }
            let polled = consumer.poll_next_batch(cx);
            consumer.drain_skipped(|name, skipped| {
                if let Some((lane, _)) = lanes.get(&name) {
                    lane.lock().skip(skipped);
                }
            });
            // `None` means that there are no partitions. An event wakes the task.
            let Poll::Ready(Some(batch)) = polled else {
                return Ok(());
            };
            let batch = batch?;
            if let Some((name, next)) = consumer.last_read()
                && lanes
                    .get(&name)
                    .is_some_and(|it| it.0.lock().push(batch, next))
            {
                consumer.pause(&name.0, name.1)?;
                self.paused.push(name);
            }
        }
    }

    fn poll_new(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<PartitionStream>>> {
        self.apply_events(cx)?;
        if self.member.is_finished {
            return Poll::Ready(None);
        }
        if let Some(stream) = self.new.pop() {
            return Poll::Ready(Some(Ok(stream)));
        }
        self.feed(cx)?;
        Poll::Pending
    }
}

impl Stream for Partitions<'_> {
    type Item = Result<PartitionStream>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.member.progress.on_poll();
        let polled = self.poll_new(cx);
        if polled.is_ready() {
            self.member.progress.on_record_returned();
        }
        polled
    }
}

/// Gives the waiting records back. The next read would otherwise commit past them.
impl Drop for Partitions<'_> {
    fn drop(&mut self) {
        let consumer = &mut self.member.consumer;
        // A fetch needs a runtime, and without one the consumer cannot read again.
        let can_fetch = Handle::try_current().is_ok();
        for (name, (lane, ownership)) in self.lanes.drain() {
            match lane.lock().close() {
                _ if !can_fetch => consumer.remove(&name.0, name.1),
                Some(offset) => {
                    let start = Cursor {
                        offset,
                        topic_id: ownership.topic_id,
                        ..consumer.cursor(&name.0, name.1).unwrap_or_default()
                    };
                    consumer.add(name, start, false);
                }
                None if self.paused.contains(&name) => drop(consumer.resume(&name.0, name.1)),
                None => {}
            }
        }
    }
}

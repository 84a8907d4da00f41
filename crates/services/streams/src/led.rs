//! A stream that this node leads.

use std::{sync::Arc, time::Duration};

use quipu_coordinator::RecoveredEnd;
use quipu_metadata::{BrokerError, Reason, Role, Topic, stream_state_key};
use quipu_model::{LeaderEpoch, Offset, PartitionId, TimestampMs, TimestampType, TopicId};
use quipu_proto::{
    internal::v1::EntryId,
    peer::v1::{CreateStreamState, change_request::Change},
};
use quipu_replication::AppendError;

use crate::{
    ledger::{Effects, Ledger},
    log::Log,
    streams::{StreamState, Streams, partition_of},
};

const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Led {
    pub(crate) topic: Arc<Topic>,
    pub(crate) log: Log,
    pub(crate) state: Arc<StreamState>,
    recovered: Option<RecoveredEnd>,
    epoch: LeaderEpoch,
}

impl Streams {
    /// Returns a stream if this node leads it. Creates its state topic if necessary.
    pub(crate) async fn led(&self, id: TopicId) -> Result<Led, BrokerError> {
        let led = self.led_even_if_due(id).await?;
        if led.is_due(self) {
            Box::pin(led.end_if_expired(self)).await?;
        }
        Ok(led)
    }

    pub(crate) async fn led_even_if_due(&self, id: TopicId) -> Result<Led, BrokerError> {
        let (image, key) = (self.node.metadata.image(), partition_of(id));
        let not_leader = || {
            self.node
                .append_error(key, AppendError::NotLeader { key, leader: None })
        };
        let topic = image.topic_by_id(id).ok_or_else(not_leader)?;
        let found = self.node.find(topic.name.as_str(), PartitionId::new(0))?;
        let partition = found.running.partition;
        let leadership = *partition.leadership().borrow();
        if partition.key() != key || !leadership.ready || leadership.leader != Some(self.node.id) {
            partition.request_election();
            return Err(not_leader());
        }
        let state = self.states.read().get(&id).and_then(|it| it.upgrade());
        let Some(state) = state else {
            if image.assignment(stream_state_key(key)).is_none() {
                let topic_id = id.as_bytes().to_vec().into();
                let create = Change::CreateStreamState(CreateStreamState { topic_id });
                Box::pin(self.node.controller()?.change_and_wait(create, None)).await?;
            }
            let message = format!(
                "the state of stream {} is starting: retry shortly",
                topic.name
            );
            return Err(BrokerError::new(Reason::CoordinatorLoading, message));
        };
        let assignment = image.assignment(key);
        let led = Led {
            log: Log {
                gaps: assignment.map(|it| it.gaps.clone()).unwrap_or_default(),
                partition,
                decompression: self.node.decompression.clone(),
                has_times: topic.config.timestamp_type == TimestampType::LogAppendTime,
            },
            recovered: assignment.and_then(|it| it.recovered_end),
            topic: Arc::clone(topic),
            epoch: leadership.since,
            state,
        };
        if *led.state.prepared_in.lock() != Some(leadership.since) {
            Box::pin(led.prepare()).await?;
            Box::pin(led.yield_to_value(self)).await?;
            *led.state.prepared_in.lock() = Some(leadership.since);
        }
        Ok(led)
    }
}

impl Led {
    /// Enqueues an event at once. The future resolves when the event is stored.
    pub(crate) fn call<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut Ledger, i64, &mut Effects) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, BrokerError>> {
        let (start, recovered, gaps) = (self.log.start(), self.recovered, self.log.gaps.clone());
        self.state.ledger.handle.call(move |ledger, now, effects| {
            ledger.follow_log(start, recovered, gaps, effects);
            event(ledger, now.wall.get(), effects)
        })
    }

    /// Like [`Led::call`], for an event whose result reaches a client even if it writes nothing.
    pub(crate) async fn answer<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut Ledger, i64, &mut Effects) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let (start, recovered, gaps) = (self.log.start(), self.recovered, self.log.gaps.clone());
        let calling = self
            .state
            .ledger
            .handle
            .call_confirmed(move |ledger, now, effects| {
                ledger.follow_log(start, recovered, gaps, effects);
                event(ledger, now.wall.get(), effects)
            });
        calling.await
    }

    /// A deposed leader does not know the newest entries.
    pub(crate) async fn confirm_log(&self) -> Result<(), BrokerError> {
        Ok(self
            .log
            .partition
            .confirm_leadership(self.epoch, CONFIRMATION_TIMEOUT)
            .await?)
    }

    pub(crate) fn check_space(&self) -> Result<(), BrokerError> {
        self.state.ledger.handle.check_space()
    }

    /// Reads state that may not be stored yet.
    pub(crate) async fn peek<T: Send + 'static>(
        &self,
        read: impl FnOnce(&mut Ledger) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        self.call_unstored(|ledger, _| read(ledger)).await
    }

    /// Like [`Led::peek`], for an event whose records no client needs.
    pub(crate) async fn call_unstored<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut Ledger, &mut Effects) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let (start, recovered, gaps) = (self.log.start(), self.recovered, self.log.gaps.clone());
        let reading = self
            .state
            .ledger
            .handle
            .call_unstored(move |ledger, _, effects| {
                ledger.follow_log(start, recovered, gaps, effects);
                event(ledger, effects)
            });
        reading.await
    }

    /// Returns the id of the last entry below `end`, even if it was removed.
    pub(crate) async fn last_id(&self, end: u64) -> Result<EntryId, BrokerError> {
        let end = self.log.end_of_records(end);
        let logged = self.log.last_id(end, 0).await?;
        if end == 0 || end > self.log.start() {
            return Ok(logged);
        }
        let ms = self.peek(|it| it.head().last_ms).await?;
        Ok(EntryId { ms, ..logged })
    }

    /// Learns the expiry, which even new entries need. Keeps the ids in order if the clock of this
    /// node is behind that of the previous leader.
    async fn prepare(&self) -> Result<(), BrokerError> {
        self.state.ledger.running.partition.request_election();
        self.state.ledger.handle.read(|_| ()).await?;
        // A forced recovery can have removed the records that were inspected.
        *self.state.hidden.lock().await = Default::default();
        let end = self.log.partition.high_watermark().borrow().get();
        let time = match self.log.last_evicted_time(self.log.end_of_records(end)) {
            Some(time) => time,
            None => TimestampMs::new(self.last_id(end).await?.ms as i64),
        };
        self.log.partition.keep_append_times_from(time);
        Ok(())
    }

    /// Deletes the records of trimmed entries, except those for which a queue waits.
    pub(crate) async fn trim_log(&self, streams: &Streams) -> Result<(), BrokerError> {
        let start = self.call(|it, _, _| it.head().start).await?;
        if start <= self.log.start() {
            return Ok(());
        }
        if self.log.partition.is_deletion_held() {
            let message = "the trimmed records stay until the restore point is taken";
            return Err(BrokerError::new(Reason::Overloaded, message));
        }
        if start >= self.log.end() && self.check_space().is_ok() {
            let ms = self.last_id(start).await?.ms;
            self.call(move |it, _, effects| it.keep_last_time(ms, effects))
                .await?;
        }
        self.delete_before(streams, start).await
    }

    /// Fails if records must stay, so that the caller tries again.
    pub(crate) async fn delete_before(
        &self,
        streams: &Streams,
        start: u64,
    ) -> Result<(), BrokerError> {
        let (log, start) = (&self.log.partition, Offset::new(start));
        let role = streams.node.metadata.image().owner_of(&self.topic).role;
        let needed = match role {
            Role::RedisStream => streams.admission.first_unfinished(log.key()).await,
            _ => Some(Offset::ZERO),
        };
        log.delete_before(start.min(needed.unwrap_or(start)))
            .await?;
        if log.start_offset() < start {
            let message = format!(
                "the trimmed records of {} stay, because a queue waits for them",
                self.topic.name
            );
            return Err(BrokerError::new(Reason::QueueFull, message));
        }
        Ok(())
    }
}

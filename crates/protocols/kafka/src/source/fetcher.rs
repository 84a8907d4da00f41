//! A fetch session (KIP-227) with one broker. A request names only the changed partitions.

use std::{collections::HashMap, sync::Arc, time::Duration};

use quipu_broker::mirror::{
    Answer, BrokerId, Fetch, Fetched, Fetcher, MAX_BATCH_BYTES, SourcePartition, SourceRecords,
};
use quipu_model::{Isolation, Offset, ProducerId};
use tokio::time::{Instant, sleep_until};

use super::{
    brokers::Brokers,
    connection::{Connection, Limits},
    errors::{Result, check, malformed, unanswered, unavailable},
    topics::key,
};
use crate::{
    api::milliseconds,
    error::ErrorCode,
    wire::{
        Text, Uuid,
        messages::{
            fetch_request::{FetchPartition, FetchRequest, FetchTopic, ForgottenTopic},
            fetch_response::{FetchResponse, PartitionData},
        },
    },
};

/// Later versions identify topics by their ids.
const LAST_VERSION_WITH_NAMES: i16 = 12;
/// The bytes of an answer for each partition, without records.
const MAX_PARTITION_OVERHEAD: usize = 512;
const MAX_THROTTLE_TIME: Duration = Duration::from_secs(300);

pub(super) struct KafkaFetcher {
    brokers: Arc<Brokers>,
    broker: BrokerId,
    rack: Text,
    /// A call takes it out, so that a failed or cancelled call closes it.
    connection: Option<Connection>,
    session: Session,
    throttled_until: Option<Instant>,
}

impl Fetcher for KafkaFetcher {
    fn fetch<'a>(&'a mut self, request: &'a Fetch) -> Answer<'a, Vec<Fetched>> {
        Box::pin(async move {
            let (began, mut max_bytes) = (Instant::now(), request.max_bytes);
            loop {
                if let Some(fetched) = self.attempt(request, max_bytes).await? {
                    return Ok(fetched);
                }
                if began.elapsed() > MAX_THROTTLE_TIME {
                    return Err(unavailable(format!(
                        "broker {} of the source has throttled each fetch for {MAX_THROTTLE_TIME:?}: raise its quota for the client id quipu-mirror",
                        self.broker
                    )));
                }
                // The broker withholds each answer that would exceed the quota.
                max_bytes = (max_bytes / 2).max(1);
            }
        })
    }
}

impl KafkaFetcher {
    pub(super) fn new(brokers: Arc<Brokers>, broker: BrokerId, rack: &str) -> Self {
        Self {
            brokers,
            broker,
            rack: rack.into(),
            connection: None,
            session: Session::default(),
            throttled_until: None,
        }
    }

    /// Returns `None` if the broker has withheld its answer because of a quota (KIP-219).
    async fn attempt(&mut self, request: &Fetch, max_bytes: usize) -> Result<Option<Vec<Fetched>>> {
        if let Some(end) = self.throttled_until {
            sleep_until(end).await;
        }
        let mut connection = self.take_connection().await?;
        let mut response = self.exchange(&mut connection, request, max_bytes).await?;
        if response.error_code != ErrorCode::None.code() {
            // The broker has evicted the session.
            self.session.restart();
            response = self.exchange(&mut connection, request, max_bytes).await?;
        }
        check(response.error_code, "Read", &"the mirrored topics")?;
        let throttle_ms = u64::try_from(response.throttle_time_ms).ok();
        self.throttled_until = throttle_ms
            .filter(|ms| *ms > 0)
            .map(|ms| Instant::now() + Duration::from_millis(ms).min(MAX_THROTTLE_TIME));
        let fetched = self.session.accept(request, response)?;
        self.connection = Some(connection);
        Ok(Some(fetched).filter(|it| !it.is_empty() || self.throttled_until.is_none()))
    }

    async fn take_connection(&mut self) -> Result<Connection> {
        if let Some(mut connection) = self.connection.take() {
            self.brokers.dialer.renew(&mut connection).await?;
            return Ok(connection);
        }
        self.session.restart();
        self.brokers
            .connect(&self.brokers.address(self.broker)?)
            .await
    }

    async fn exchange(
        &mut self,
        connection: &mut Connection,
        fetch: &Fetch,
        max_bytes: usize,
    ) -> Result<FetchResponse> {
        let mut version = connection.version::<FetchRequest>()?;
        if fetch
            .partitions
            .iter()
            .any(|it| it.partition.topic_id.is_none())
        {
            version = version.min(LAST_VERSION_WITH_NAMES);
        }
        let request = FetchRequest {
            max_wait_ms: milliseconds(fetch.max_wait),
            min_bytes: 1,
            isolation_level: i8::from(fetch.isolation == Isolation::ReadCommitted),
            max_bytes: i32::try_from(max_bytes).unwrap_or(i32::MAX),
            rack_id: self.rack.clone(),
            ..self
                .session
                .changes(fetch, version > LAST_VERSION_WITH_NAMES)
        };
        let overhead = fetch.partitions.len() * MAX_PARTITION_OVERHEAD;
        let limits = Limits {
            max_bytes: fetch.max_bytes.saturating_add(MAX_BATCH_BYTES + overhead),
            wait: fetch.max_wait,
        };
        connection.call_in(&request, version, limits).await
    }
}

/// What the broker remembers.
#[derive(Default)]
struct Session {
    /// 0 if the broker keeps no session.
    id: i32,
    /// 0 makes the broker replace the session.
    epoch: i32,
    uses_ids: bool,
    partitions: HashMap<SourcePartition, FetchPartition>,
    /// A broker without a session fills its answer from the front, so the front must move.
    first_index: usize,
}

impl Session {
    fn restart(&mut self) {
        self.epoch = 0;
        self.partitions.clear();
    }

    /// Returns a request with the differences from the previous one.
    fn changes(&mut self, fetch: &Fetch, uses_ids: bool) -> FetchRequest {
        if self.uses_ids != uses_ids {
            self.uses_ids = uses_ids;
            self.restart();
        }
        let mut topics: Vec<FetchTopic> = Vec::new();
        let mut current = HashMap::with_capacity(fetch.partitions.len());
        let (back, front) = fetch
            .partitions
            .split_at(self.first_index.min(fetch.partitions.len()));
        for from in front.iter().chain(back) {
            let (name, number) = key(&from.partition);
            let wanted = FetchPartition {
                partition: number,
                current_leader_epoch: from.leader_epoch.get(),
                fetch_offset: from.offset.get() as i64,
                partition_max_bytes: i32::try_from(fetch.max_partition_bytes).unwrap_or(i32::MAX),
                ..FetchPartition::default()
            };
            if self.partitions.remove(&from.partition).as_ref() != Some(&wanted) {
                match topics.last_mut().filter(|it| &*it.topic == name) {
                    Some(topic) => topic.partitions.push(wanted.clone()),
                    None => topics.push(FetchTopic {
                        topic: name.into(),
                        topic_id: topic_id(&from.partition),
                        partitions: vec![wanted.clone()],
                    }),
                }
            }
            current.insert(from.partition.clone(), wanted);
        }
        let forgotten = std::mem::replace(&mut self.partitions, current);
        let forgotten = forgotten.iter().map(|(partition, last)| ForgottenTopic {
            topic: (&*partition.topic).into(),
            topic_id: topic_id(partition),
            partitions: vec![last.partition],
        });
        FetchRequest {
            session_id: self.id,
            session_epoch: self.epoch,
            topics,
            forgotten_topics_data: forgotten.collect(),
            ..FetchRequest::default()
        }
    }

    /// Assigns the parts of a response to the requested partitions, at most one to each.
    fn accept(&mut self, fetch: &Fetch, response: FetchResponse) -> Result<Vec<Fetched>> {
        self.id = response.session_id;
        match self.id {
            0 => self.restart(),
            _ => self.epoch = self.epoch % i32::MAX + 1,
        }
        let identities = fetch.partitions.iter().map(|from| {
            let (name, number) = key(&from.partition);
            match self.uses_ids {
                true => ("", topic_id(&from.partition), number),
                false => (name, Uuid::default(), number),
            }
        });
        let mut indexes: HashMap<_, usize> = identities.zip(0..).collect();
        let mut fetched = Vec::new();
        for topic in &response.responses {
            for data in &topic.partitions {
                let identity = (&*topic.topic, topic.topic_id, data.partition_index);
                let index = indexes.remove(&identity).ok_or_else(|| {
                    malformed("the source sent a partition twice, or one that was not requested")
                })?;
                let result = records(&fetch.partitions[index].partition.topic, data);
                if result.as_ref().is_ok_and(|it| !it.batches.is_empty()) {
                    self.first_index = index + 1;
                }
                fetched.push(Fetched { index, result });
            }
        }
        Ok(fetched)
    }
}

fn topic_id(partition: &SourcePartition) -> Uuid {
    partition
        .topic_id
        .map(|id| *id.as_bytes())
        .unwrap_or_default()
}

fn records(topic: &str, data: &PartitionData) -> Result<SourceRecords> {
    check(data.error_code, "Read", &format_args!("topic {topic}"))?;
    let end = u64::try_from(data.high_watermark).map_err(|_| unanswered("topic", topic))?;
    let aborted = data.aborted_transactions.iter().flatten().map(|it| {
        let first = u64::try_from(it.first_offset).unwrap_or(0);
        (ProducerId::new(it.producer_id), Offset::new(first))
    });
    Ok(SourceRecords {
        aborted: aborted.collect(),
        batches: data.records.clone().unwrap_or_default(),
        start: Offset::new(u64::try_from(data.log_start_offset).unwrap_or(0)),
        high_watermark: Offset::new(end),
        preferred_replica: Some(data.preferred_read_replica).filter(|id| *id >= 0),
    })
}

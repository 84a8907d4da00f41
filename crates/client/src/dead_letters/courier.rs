//! Takes dead letters to the group that has failed on them, and to no other reader of its topic.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use quipu_model::{TopicConfig, batch::RecordHeader, headers};
use quipu_proto::v1::{Header, PlainRecord, RedriveRequest, RedrivenLetter};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep},
};

use super::{
    DeadLetter, FailureMetadata,
    marks::{CopyId, Marks},
    topic_name::redrive_topic,
};
use crate::{
    Assignment, Client, ConsumerConfig, DeliveryFuture, EndOffset, Error, ErrorReason, NewTopic,
    Outcome, OwnedRecord, Producer, QueueName, Result, StartOffset, rpc::dead_letters::REDRIVE,
};

/// The size from which a request takes no further letter.
const MAX_REQUEST_BYTES: usize = 1 << 20;
const ASSIGNMENT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of records at the end of a redrive topic in which a second copy is recognized.
const COMPARED_RECORDS: u64 = 1000;

/// A dead letter on its way back.
pub(super) struct Parcel {
    origin: FailureMetadata,
    record: OwnedRecord,
}

impl Parcel {
    pub(super) fn new(marks: &Marks<'_>, letter: DeadLetter, origin: FailureMetadata) -> Self {
        let marks = marks.of(&letter);
        let mut record = OwnedRecord::new(origin.topic.to_string());
        (record.key, record.value, record.headers) = (letter.key, letter.value, letter.headers);
        let earlier = [
            headers::MOVED,
            headers::REDRIVEN,
            headers::REDRIVEN_FOR,
            headers::REDRIVEN_TO,
        ];
        record.headers.retain(|it| !earlier.contains(&it.key_str()));
        record.headers.extend(marks);
        Self { origin, record }
    }

    pub(super) fn size(&self) -> usize {
        self.record.size()
    }

    fn to_letter(&self) -> RedrivenLetter {
        let header = |it: &RecordHeader| Header {
            key: it.key_str().to_owned(),
            value: it.value.clone(),
        };
        RedrivenLetter {
            origin_offset: self.origin.offset.get(),
            origin_timestamp_ms: self.origin.timestamp.get(),
            record: Some(PlainRecord {
                key: self.record.key.clone(),
                value: self.record.value.clone(),
                headers: self.record.headers.iter().map(header).collect(),
                timestamp_ms: None,
            }),
        }
    }

    /// Returns a new record for the original partition. Only other queues skip it.
    fn to_copy(&self) -> OwnedRecord {
        let mut copy = self.record.clone().partition(self.origin.partition);
        copy.headers.extend([
            headers::new(headers::REDRIVEN_FOR, self.origin.group.clone()),
            headers::new(headers::REDRIVEN_TO, self.origin.topic.to_string()),
        ]);
        copy
    }

    fn to_redrive_topic(&self, topic: &str) -> OwnedRecord {
        let mut record = OwnedRecord::new(topic.to_owned()).partition(0);
        (record.key, record.value) = (self.record.key.clone(), self.record.value.clone());
        record.headers.clone_from(&self.record.headers);
        record.headers.extend([
            headers::new(headers::ORIGIN_PARTITION, self.origin.partition.to_string()),
            headers::new(headers::ORIGIN_OFFSET, self.origin.offset.to_string()),
        ]);
        record
    }
}

/// What has become of a parcel.
pub(super) enum Fate {
    Arrived,
    Appending(DeliveryFuture),
    /// Its group cannot receive it.
    Skipped,
    Failed(Error),
}

/// The topic from which transforming workers read their redriven records.
struct RedriveTopic {
    name: String,
    /// The letters at its end before this redrive, which an interrupted one may have appended.
    last: HashSet<CopyId>,
}

impl RedriveTopic {
    async fn read(client: &Client, name: String) -> Result<Self> {
        let mut consumer = client.consumer(ConsumerConfig::default());
        let end = Assignment::new(&name, 0, StartOffset::FromEnd(COMPARED_RECORDS));
        consumer.assign([end.until(EndOffset::Latest)]).await?;
        let mut last = HashSet::new();
        while let Some(batch) = consumer.next_batch().await {
            let records = batch?.records;
            last.extend(records.iter().filter_map(|it| CopyId::of(&it.headers)));
        }
        Ok(Self { name, last })
    }

    fn has(&self, parcel: &Parcel) -> bool {
        CopyId::of(&parcel.record.headers).is_some_and(|it| self.last.contains(&it))
    }
}

pub(super) struct Courier<'a> {
    client: &'a Client,
    producer: &'a Producer,
    redrive_topics: Mutex<HashMap<String, Arc<RedriveTopic>>>,
}

impl<'a> Courier<'a> {
    pub(super) fn new(client: &'a Client, producer: &'a Producer) -> Self {
        Self {
            client,
            producer,
            redrive_topics: Mutex::default(),
        }
    }

    /// Returns the fates of the parcels, in their order.
    pub(super) async fn deliver(&self, parcels: &[Parcel]) -> Vec<Fate> {
        let mut runs = BTreeMap::<_, Vec<usize>>::new();
        for (index, Parcel { origin, .. }) in parcels.iter().enumerate() {
            let place = (&origin.topic, &origin.group, origin.partition);
            runs.entry(place).or_default().push(index);
        }
        let mut delivering = Vec::new();
        for indexes in runs.into_values() {
            delivering.push(async move {
                let run = Vec::from_iter(indexes.iter().map(|index| &parcels[*index]));
                let fates = self.deliver_run(&run).await;
                indexes.into_iter().zip(fates)
            });
        }
        let fates = join_all(delivering).await.into_iter().flatten();
        BTreeMap::from_iter(fates).into_values().collect()
    }

    /// Delivers parcels that came from one partition and one group.
    async fn deliver_run(&self, run: &[&Parcel]) -> Vec<Fate> {
        let mut fates = Vec::new();
        while fates.len() < run.len() {
            if let Err(error) = self.deliver_first(&run[fates.len()..], &mut fates).await {
                fates.resize_with(run.len(), || Fate::Failed(error.clone()));
            }
        }
        fates
    }

    /// Adds the fates of at least one parcel.
    async fn deliver_first(&self, run: &[&Parcel], fates: &mut Vec<Fate>) -> Result<()> {
        let origin = &run[0].origin;
        match self.send_to_queue(run).await {
            Ok(accepted) => {
                for (parcel, is_accepted) in run.iter().zip(accepted) {
                    fates.push(match is_accepted {
                        true => Fate::Arrived,
                        // The queue has a new topic of its own, which lacks the record.
                        false if *origin.topic == origin.group => {
                            self.append(parcel.to_copy()).await?
                        }
                        false => Fate::Skipped,
                    });
                }
            }
            Err(error) if error.is(ErrorReason::UnknownGroup) => {
                let topic = self.open_redrive_topic(origin).await?;
                for parcel in run {
                    fates.push(match &topic {
                        Some(topic) if topic.has(parcel) => Fate::Arrived,
                        Some(topic) => self.append(parcel.to_redrive_topic(&topic.name)).await?,
                        None => Fate::Skipped,
                    });
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn send_to_queue(&self, run: &[&Parcel]) -> Result<Vec<bool>> {
        let (origin, mut letters, mut bytes) = (&run[0].origin, Vec::new(), 0);
        for parcel in run {
            bytes += parcel.size();
            if bytes > MAX_REQUEST_BYTES && !letters.is_empty() {
                break;
            }
            letters.push(parcel.to_letter());
        }
        let request = RedriveRequest {
            queue: Some(QueueName {
                topic: origin.topic.to_string(),
                group: origin.group.clone(),
            }),
            partition: origin.partition,
            letters,
        };
        let (cluster, call) = (self.client.cluster(), REDRIVE.with(&request));
        let accepted = cluster.call_long_running(&call).await?.accepted;
        match (1..=request.letters.len()).contains(&accepted.len()) {
            true => Ok(accepted),
            false => Err(Error::malformed(
                "the response to a redrive does not match its letters",
            )),
        }
    }

    async fn append(&self, record: OwnedRecord) -> Result<Fate> {
        let enqueued = self.producer.enqueue(record.as_record()).await;
        enqueued.map(Fate::Appending)
    }

    /// Returns `None` if the group does not exist.
    async fn open_redrive_topic(
        &self,
        origin: &FailureMetadata,
    ) -> Result<Option<Arc<RedriveTopic>>> {
        let group = &origin.group;
        let name = redrive_topic(&origin.topic, group);
        let mut opened = self.redrive_topics.lock().await;
        if let Some(topic) = opened.get(&name) {
            return Ok(Some(Arc::clone(topic)));
        }
        let described = self.client.admin().describe_group(group).await;
        if described.is_err_and(|it| it.is(ErrorReason::UnknownGroup)) {
            return Ok(None);
        }
        let topic = NewTopic::new(&name).config("retention.ms", -1);
        ensure_topic(self.client, &name, topic).await?;
        self.wait_for_readers(group, &name).await?;
        let topic = Box::pin(RedriveTopic::read(self.client, name.clone())).await?;
        Ok(Some(Arc::clone(opened.entry(name).or_insert(topic.into()))))
    }

    /// Waits until a member of the group reads the topic, unless the group has no members.
    async fn wait_for_readers(&self, group: &str, name: &str) -> Result<()> {
        let admin = self.client.admin();
        let deadline = Instant::now() + self.client.cluster().request_timeout();
        loop {
            let members = match admin.describe_group(group).await {
                Err(error) if error.is_forbidden() => Vec::new(),
                described => described?.members,
            };
            let mut owned = members.iter().flat_map(|it| &it.owned);
            if members.is_empty() || owned.any(|it| it.topic == name) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let message = format_args!(
                    "the members of group {group:?} do not read {name}, which takes their redriven records: upgrade their client, and give them Read on that topic"
                );
                return Err(Error::timed_out(message, Outcome::Definite));
            }
            sleep(ASSIGNMENT_POLL_INTERVAL).await;
        }
    }
}

/// Creates a topic for dead letters unless it exists. An existing one needs no right to create
/// topics.
pub(crate) async fn ensure_topic(client: &Client, name: &str, topic: NewTopic) -> Result<()> {
    let admin = client.admin();
    match admin.describe_topic(name).await {
        Err(error) if error.is(ErrorReason::UnknownTopic) => {}
        described => return described.map(drop),
    }
    let topic = topic
        .partitions(1)
        .config("max.message.bytes", TopicConfig::MAX_MESSAGE_BYTES_LIMIT);
    match admin.create_topic(topic).await {
        Err(error) if error.is(ErrorReason::TopicAlreadyExists) => Ok(()),
        created => created.map(drop),
    }
}

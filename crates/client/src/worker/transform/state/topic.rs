//! The compacted topic that stores the state of a group. Each of its partitions belongs to the
//! partition of the input with the same number.

use futures::future::{BoxFuture, join};
use quipu_model::{Cursor, Offset, TopicId, escape_group, headers, shell_word};
use tokio::time::sleep;

use super::entries::{Entries, State};
use crate::{
    Assignment, Client, Consumer, ConsumerConfig, ConsumerRecord, EndOffset, GroupConfig, NewTopic,
    OwnedRecord, Result, StartOffset,
    backoff::backoff,
    error::{Error, ErrorReason},
    groups::fetch_offsets,
    retry::{INITIAL_BACKOFF, MAX_BACKOFF},
    worker::statistics::Counters,
};

/// The header with the offset of the input that the transaction of a record has committed.
const INPUT_OFFSET: &str = "quipu-input-offset";

/// Compaction spares the open segment, so a restore reads all of it.
const SEGMENT_BYTES: u32 = 16 << 20;

pub(crate) struct StateTopic {
    client: Client,
    group: String,
    input: String,
    name: String,
    id: Option<TopicId>,
}

/// What a restore has read so far.
#[derive(Default)]
struct Restored {
    entries: Entries,
    /// The state includes the input before this offset.
    input_offset: Option<Offset>,
}

impl Restored {
    fn apply(&mut self, record: &ConsumerRecord) -> Result<()> {
        let key = record.key_text()?;
        match &record.value {
            Some(value) => self.entries.insert(key.into(), (**value).into()),
            None => self.entries.remove(key),
        };
        if let Some(offset) = headers::parse(&record.headers, INPUT_OFFSET) {
            self.input_offset = Some(Offset::new(offset));
        }
        Ok(())
    }
}

impl StateTopic {
    /// Finds the topic, or creates it for a new group.
    pub(crate) fn open<'a>(
        client: &'a Client,
        config: &'a GroupConfig,
    ) -> BoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            let ([input], None) = (config.topics.as_slice(), &config.pattern) else {
                return Err(Error::invalid(
                    "state belongs to the partitions of one topic: give the worker one topic and no pattern",
                ));
            };
            let mut topic = Self {
                client: client.clone(),
                group: config.group.clone(),
                input: input.clone(),
                name: format!("{input}.{}.state", escape_group(&config.group)),
                id: None,
            };
            topic.create_if_new().await?;
            let described = client.admin().describe_topic(&topic.name).await?;
            let described = described.topic.unwrap_or_default();
            let policy = described.config.get("cleanup.policy");
            if policy.is_some_and(|it| it.contains("delete")) {
                return Err(Error::invalid(format_args!(
                    "retention would delete the state in topic {0}: run `quipu topic alter {0} --config cleanup.policy=compact`",
                    topic.name
                )));
            }
            topic.id = TopicId::parse(&described.id);
            topic.check().await?;
            Ok(topic)
        })
    }

    async fn create_if_new(&self) -> Result<()> {
        let (admin, name) = (self.client.admin(), &self.name);
        // Another worker creates the topic before it commits, so the offsets must be read first.
        let offsets = match admin.list_group_offsets(&self.group).await {
            Err(error) if error.is(ErrorReason::UnknownGroup) => Vec::new(),
            offsets => offsets?,
        };
        match admin.describe_topic(name).await {
            Err(error) if error.is(ErrorReason::UnknownTopic) => {}
            described => return described.map(drop),
        }
        let input = admin.describe_topic(&self.input).await?;
        let partitions = input.topic.unwrap_or_default().partitions;
        if (offsets.iter()).any(|it| it.topic == self.input && it.offset > Offset::ZERO) {
            let message = format_args!(
                "group {:?} has committed offsets, but topic {name} with its state does not exist: to start again, run `quipu group delete {}`; to continue without state, run `quipu topic create {name} --partitions {partitions} --config cleanup.policy=compact`",
                self.group,
                shell_word(&self.group)
            );
            return Err(Error::refused(ErrorReason::UnknownTopic, message));
        }
        let topic = NewTopic::new(name)
            .partitions(partitions)
            .config("cleanup.policy", "compact")
            .config("segment.bytes", SEGMENT_BYTES);
        match admin.create_topic(topic).await {
            Err(error) if error.is(ErrorReason::TopicAlreadyExists) => Ok(()),
            created => created.map(drop),
        }
    }

    pub(super) fn input(&self) -> &str {
        &self.input
    }

    /// Checks that the topic still has the state, and that no key has moved away from it.
    pub(super) async fn check(&self) -> Result<()> {
        let (cluster, name) = (self.client.cluster(), &self.name);
        let summaries = join(
            cluster.topic_summary(&self.input),
            cluster.topic_summary(name),
        );
        let (input, state) = summaries.await;
        let state = match state {
            Err(error) if error.is(ErrorReason::UnknownTopic) => None,
            state => Some(state?).filter(|it| it.id == self.id),
        };
        let (input, Some(state)) = (input?, state) else {
            let message = format_args!(
                "topic {name} was deleted, so the state of group {:?} is lost: to start again, delete the group, and any new topic of that name",
                self.group
            );
            return Err(Error::refused(ErrorReason::UnknownTopic, message));
        };
        if input.partitions != state.partitions {
            return Err(Error::invalid(format_args!(
                "topic {} has {} partitions and its state in {name} has {}, so keys have moved away from their state: start again with another group, or give both topics the same number to accept that",
                self.input, input.partitions, state.partitions
            )));
        }
        Ok(())
    }

    /// Returns the records that store the changes of a state. `position` is that in the input.
    pub(super) fn changes<'a>(
        &'a self,
        partition: u32,
        state: &'a State,
        position: Offset,
    ) -> impl Iterator<Item = OwnedRecord> {
        state.changed_keys().map(move |key| {
            let record = OwnedRecord::new(self.name.clone())
                .partition(partition)
                .key(key.to_owned())
                .header(INPUT_OFFSET, position.get().to_string());
            match state.get(key) {
                Some(value) => record.value(value.to_vec()),
                None => record,
            }
        })
    }

    /// Reads the state of a partition. It keeps its progress through outages.
    pub(super) async fn restore(&self, partition: u32, counters: &Counters) -> Result<State> {
        let mut consumer = self.client.consumer(ConsumerConfig::default());
        let (mut restored, mut failures) = (Restored::default(), 0_u32);
        loop {
            let reading = self.read(partition, &mut consumer, &mut restored, counters);
            match reading.await {
                Ok(()) => return Ok(State::new(restored.entries)),
                Err(error) if error.is_retryable() => {
                    tracing::warn!(topic = self.name, partition, %error, "the state is not restored yet: retrying");
                }
                Err(error) => {
                    // The advice of a loss is for a consumer's settings, which do not apply here.
                    let error = match error.loss() {
                        Some(loss) => Error::refused(
                            ErrorReason::OffsetOutOfRange,
                            format_args!("{loss}: start again with another group"),
                        ),
                        None => error,
                    };
                    return Err(error.context(format_args!(
                        "the state of group {:?} for {}/{partition} cannot be restored",
                        self.group, self.input
                    )));
                }
            }
            failures = failures.saturating_add(1);
            sleep(backoff(failures, INITIAL_BACKOFF, MAX_BACKOFF)).await;
        }
    }

    async fn read(
        &self,
        partition: u32,
        consumer: &mut Consumer,
        restored: &mut Restored,
        counters: &Counters,
    ) -> Result<()> {
        self.check().await?;
        // Unlike `Earliest`, offset 0 fails if the first records are deleted.
        let start = consumer.cursor(&self.name, partition).unwrap_or(Cursor {
            topic_id: self.id,
            ..Cursor::default()
        });
        // This end is the high watermark. The last stable offset would leave out a transaction of
        // the previous owner that has committed, but whose marker has not arrived here.
        let rest = Assignment::new(&self.name, partition, StartOffset::Cursor(start));
        consumer.assign([rest.until(EndOffset::Latest)]).await?;
        while let Some(batch) = consumer.next_batch().await {
            let mut records = batch?.into_records();
            counters.update(|it| it.restored_records += records.len() as u64);
            records.try_for_each(|it| restored.apply(&it))?;
        }
        match restored.input_offset {
            Some(included) => self.check_offset(partition, included).await,
            None => Ok(()),
        }
    }

    /// Checks that the group does not read records again that the state includes. That would follow
    /// a reset or the expiry of its offsets, or a new input topic with the old name.
    async fn check_offset(&self, partition: u32, included: Offset) -> Result<()> {
        let (cluster, input) = (self.client.cluster(), [(&*self.input, partition)]);
        let committed = fetch_offsets(&cluster, &self.group, None, &input, true).await?;
        let committed = committed.first().map_or(Offset::ZERO, |it| it.offset);
        if committed >= included {
            return Ok(());
        }
        Err(Error::invalid(format_args!(
            "it includes the input before offset {included}, but the group continues at {committed}: reset the group's offset to {included}, or delete topic {} and the group to start again",
            self.name
        )))
    }
}

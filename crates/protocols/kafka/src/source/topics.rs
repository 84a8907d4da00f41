//! The topics of the source: their leaders, settings, sizes and offsets.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use futures::future::join_all;
use parking_lot::Mutex;
use quipu_broker::mirror::{
    Bound, BrokerId, Catalog, Each, HAS_QUEUES_SETTING, QUIPU_SETTING, Setting, SourceLeader,
    SourcePartition, SourceTopic,
};
use quipu_model::{LeaderEpoch, Offset, TopicId};

use super::{
    brokers::Brokers,
    errors::{Result, check, unanswered, unavailable},
};
use crate::wire::{
    Uuid,
    messages::{
        describe_configs_request::{DescribeConfigsRequest, DescribeConfigsResource},
        describe_configs_response::DescribeConfigsResult,
        describe_log_dirs_request::DescribeLogDirsRequest,
        list_offsets_request::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
        metadata_request::MetadataRequest,
        metadata_response::MetadataResponseTopic,
    },
};

const TOPIC_RESOURCE: i8 = 2;
/// The origin of a setting that is set on its topic.
const SET_ON_TOPIC: i8 = 1;
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const CONSUMER_REPLICA_ID: i32 = -1;
/// The settings of a topic take some kilobytes.
const MAX_DESCRIBED_TOPICS: usize = 500;

/// The partitions to ask one leader about, by topic and number, with their leader epochs.
type Led<'a> = BTreeMap<&'a str, BTreeMap<i32, LeaderEpoch>>;

#[derive(Debug)]
pub(super) struct Topics {
    brokers: Arc<Brokers>,
    /// Those of the last catalog.
    leaders: Mutex<HashMap<Arc<str>, Vec<Option<SourceLeader>>>>,
}

impl Topics {
    pub(super) fn new(brokers: Arc<Brokers>) -> Self {
        let leaders = Mutex::default();
        Self { brokers, leaders }
    }

    pub(super) async fn catalog(&self) -> Result<Catalog> {
        let request = MetadataRequest {
            topics: None,
            allow_auto_topic_creation: false,
            ..MetadataRequest::default()
        };
        let response = self.brokers.call_any(&request).await?;
        self.brokers.learn(&response.brokers)?;
        let topics: Vec<_> = response.topics.iter().filter_map(topic).collect();
        let leaders = topics
            .iter()
            .map(|it| (Arc::clone(&it.name), it.leaders.clone()));
        *self.leaders.lock() = leaders.collect();
        let cluster_id = response.cluster_id.unwrap_or_default().to_string();
        Ok(Catalog { cluster_id, topics })
    }

    /// Fails if the topic is known to have a partition without a leader.
    pub(super) fn check_leaders(&self, topic: &str) -> Result<()> {
        match self.leaders.lock().get(topic) {
            Some(leaders) if leaders.contains(&None) => Err(unavailable(format!(
                "a partition of {topic} has no leader at the source"
            ))),
            _ => Ok(()),
        }
    }

    pub(super) async fn settings(&self, topics: &[Arc<str>]) -> Result<Each<Vec<Setting>>> {
        let all = self.describe(topics, None).await?;
        if !all
            .iter()
            .flatten()
            .flatten()
            .any(|it| it.name == QUIPU_SETTING)
        {
            return Ok(all);
        }
        let more = self.describe(topics, Some(HAS_QUEUES_SETTING)).await?;
        let both = all.into_iter().zip(more);
        Ok(both.map(|(all, more)| Ok([all?, more?].concat())).collect())
    }

    async fn describe(
        &self,
        topics: &[Arc<str>],
        only: Option<&str>,
    ) -> Result<Each<Vec<Setting>>> {
        let mut all = Vec::with_capacity(topics.len());
        for names in topics.chunks(MAX_DESCRIBED_TOPICS) {
            let mut request = DescribeConfigsRequest::default();
            request
                .resources
                .extend(names.iter().map(|name| DescribeConfigsResource {
                    resource_type: TOPIC_RESOURCE,
                    resource_name: (&**name).into(),
                    configuration_keys: only.map(|name| vec![name.into()]),
                }));
            let results = self.brokers.call_any(&request).await?.results;
            let results: HashMap<_, _> =
                results.iter().map(|it| (&*it.resource_name, it)).collect();
            all.extend(names.iter().map(|name| {
                settings(
                    results
                        .get(&**name)
                        .ok_or_else(|| unanswered("topic", name))?,
                )
            }));
        }
        Ok(all)
    }

    /// The sizes only inform, so a broker that refuses them is no error.
    pub(super) async fn sizes(&self, partitions: &[SourcePartition]) -> Vec<Option<u64>> {
        let request = DescribeLogDirsRequest { topics: None };
        let calls = self
            .brokers
            .ids()
            .into_iter()
            .map(|id| self.brokers.call(id, &request));
        let responses = join_all(calls).await;
        let mut sizes = HashMap::new();
        let directories = responses.iter().flatten().flat_map(|it| &it.results);
        for topic in directories.flat_map(|it| &it.topics) {
            for replica in &topic.partitions {
                let largest = sizes
                    .entry((&*topic.name, replica.partition_index))
                    .or_insert(0);
                *largest = u64::try_from(replica.partition_size)
                    .unwrap_or(0)
                    .max(*largest);
            }
        }
        partitions
            .iter()
            .map(|it| sizes.get(&key(it)).copied())
            .collect()
    }

    pub(super) async fn offsets(
        &self,
        partitions: &[SourcePartition],
        bound: Bound,
    ) -> Each<Offset> {
        let mut by_leader: BTreeMap<BrokerId, Led<'_>> = BTreeMap::new();
        for partition in partitions {
            if let Some(leader) = self.leader(partition) {
                let (topic, number) = key(partition);
                let led = by_leader.entry(leader.broker).or_default();
                led.entry(topic).or_default().insert(number, leader.epoch);
            }
        }
        let mut calls = Vec::new();
        for (broker, led) in by_leader {
            calls.push(self.list_offsets(broker, led, bound));
        }
        let found: HashMap<_, _> = join_all(calls).await.into_iter().flatten().collect();
        let offsets = partitions.iter().map(key).map(|(topic, number)| {
            found.get(&(topic, number)).cloned().unwrap_or_else(|| {
                Err(unavailable(format!(
                    "partition {number} of {topic} has no leader at the source"
                )))
            })
        });
        offsets.collect()
    }

    fn leader(&self, partition: &SourcePartition) -> Option<SourceLeader> {
        let leaders = self.leaders.lock();
        *leaders
            .get(&partition.topic)?
            .get(partition.partition.get() as usize)?
    }

    async fn list_offsets<'a>(
        &self,
        broker: BrokerId,
        led: Led<'a>,
        bound: Bound,
    ) -> Vec<((&'a str, i32), Result<Offset>)> {
        let response = self
            .brokers
            .call(broker, &offsets_request(&led, bound))
            .await;
        let mut answers = HashMap::new();
        for topic in response.iter().flat_map(|it| &it.topics) {
            answers.extend(
                topic
                    .partitions
                    .iter()
                    .map(|it| ((&*topic.name, it.partition_index), it)),
            );
        }
        let offset = |topic: &'a str, number: i32| -> Result<Offset> {
            response.as_ref().map_err(Clone::clone)?;
            let answer = answers
                .get(&(topic, number))
                .ok_or_else(|| unanswered("topic", topic))?;
            check(
                answer.error_code,
                "Describe",
                &format_args!("topic {topic}"),
            )?;
            match (u64::try_from(answer.offset), bound) {
                (Ok(offset), _) => Ok(Offset::new(offset)),
                (Err(_), Bound::Time(_)) => Ok(Offset::new(u64::MAX)),
                (Err(_), _) => Err(unanswered("topic", topic)),
            }
        };
        let mut offsets = Vec::new();
        for (topic, partitions) in led {
            offsets.extend(
                partitions
                    .into_keys()
                    .map(|it| ((topic, it), offset(topic, it))),
            );
        }
        offsets
    }
}

/// Returns the name of the topic and the number of the partition, as the protocol has them.
pub(super) fn key(partition: &SourcePartition) -> (&str, i32) {
    (&partition.topic, partition.partition.get() as i32)
}

fn topic(topic: &MetadataResponseTopic) -> Option<SourceTopic> {
    let mut leaders = vec![None; topic.partitions.len()];
    for partition in topic.partitions.iter().filter(|it| it.leader_id >= 0) {
        if let Some(leader) = leaders.get_mut(partition.partition_index as usize) {
            *leader = Some(SourceLeader {
                broker: partition.leader_id,
                epoch: LeaderEpoch::new(partition.leader_epoch),
            });
        }
    }
    Some(SourceTopic {
        name: topic.name.as_deref()?.into(),
        id: (topic.topic_id != Uuid::default()).then(|| TopicId::from_bytes(topic.topic_id)),
        is_internal: topic.is_internal,
        leaders,
    })
}

fn settings(result: &DescribeConfigsResult) -> Result<Vec<Setting>> {
    let topic = &*result.resource_name;
    check(
        result.error_code,
        "DescribeConfigs",
        &format_args!("topic {topic}"),
    )?;
    let settings = result.configs.iter().filter_map(|config| {
        Some(Setting {
            name: config.name.to_string(),
            value: config.value.as_deref()?.to_owned(),
            is_own: config.config_source == SET_ON_TOPIC,
        })
    });
    Ok(settings.collect())
}

fn offsets_request(led: &Led<'_>, bound: Bound) -> ListOffsetsRequest {
    let partition = |(number, epoch): (&i32, &LeaderEpoch)| ListOffsetsPartition {
        partition_index: *number,
        current_leader_epoch: epoch.get(),
        timestamp: match bound {
            Bound::Start => EARLIEST,
            Bound::End | Bound::Stable => LATEST,
            Bound::Time(time) => time.get().max(0),
        },
    };
    let topics = led.iter().map(|(name, partitions)| ListOffsetsTopic {
        name: (*name).into(),
        partitions: partitions.iter().map(partition).collect(),
    });
    ListOffsetsRequest {
        replica_id: CONSUMER_REPLICA_ID,
        isolation_level: i8::from(bound == Bound::Stable),
        topics: topics.collect(),
        ..ListOffsetsRequest::default()
    }
}

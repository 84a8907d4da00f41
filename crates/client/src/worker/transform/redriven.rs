//! The redriven records of a transforming worker. Other readers share its input, so they wait in a
//! topic of the group, which the worker reads in the same transactions.

use std::{error::Error, sync::Arc};

use futures::future::BoxFuture;
use quipu_model::{Offset, headers};

use crate::{
    Admin, ConsumerRecord, GroupConfig, RebalanceListener, StartOffset, TopicPartition,
    dead_letters::redrive_topic,
};

/// The coordinator accepts a pattern of 1,024 bytes.
const MAX_NAMES_BYTES: usize = 512;

/// The redrive topics of one group.
#[derive(Clone)]
pub(super) struct RedriveTopics {
    /// It follows the name of the input topic.
    suffix: String,
}

impl RedriveTopics {
    pub(super) fn of(group: &str) -> Self {
        Self {
            suffix: redrive_topic("", group),
        }
    }

    /// Adds the topics to a subscription. A pattern needs neither their existence nor a right.
    pub(super) fn subscribe(&self, admin: Admin, config: GroupConfig) -> GroupConfig {
        let literal = |name: &str| name.replace('.', r"\.");
        let (names, suffix) = (literal(&config.topics.join("|")), literal(&self.suffix));
        let pattern = match &config.pattern {
            Some(own) => format!("{own}|.+{suffix}"),
            None if names.len() > MAX_NAMES_BYTES => format!(".+{suffix}"),
            None => format!("(?:{names}){suffix}"),
        };
        let listener = Listener {
            topics: self.clone(),
            admin,
            group: config.group.clone(),
            own: config.listener.clone(),
        };
        GroupConfig {
            pattern: Some(pattern),
            listener: Some(Arc::new(listener)),
            ..config
        }
    }

    /// Gives a redriven record the topic, the partition and the offset of its original.
    pub(super) fn restore_origin(&self, record: &mut ConsumerRecord) {
        let Some(topic) = record.topic.strip_suffix(&self.suffix) else {
            return;
        };
        record.topic = topic.into();
        let given = &mut record.headers;
        if let Some(partition) = headers::parse(given, headers::ORIGIN_PARTITION)
            && let Some(offset) = headers::parse(given, headers::ORIGIN_OFFSET)
        {
            (record.partition, record.offset) = (partition, Offset::new(offset));
        }
        given.retain(|it| !headers::is_failure_metadata(it.key_str()) && it.key != headers::MOVED);
    }
}

/// Starts a redrive topic at its first record, whatever the start of the input is. The listener of
/// the application sees only the input.
struct Listener {
    topics: RedriveTopics,
    admin: Admin,
    group: String,
    own: Option<Arc<dyn RebalanceListener>>,
}

impl Listener {
    fn is_input(&self, (topic, _): &TopicPartition) -> bool {
        !topic.ends_with(&self.topics.suffix)
    }

    fn inputs(&self, partitions: &[TopicPartition]) -> Option<Vec<TopicPartition>> {
        let inputs = partitions.iter().filter(|it| self.is_input(it));
        Some(Vec::from_iter(inputs.cloned())).filter(|it| !it.is_empty())
    }
}

impl RebalanceListener for Listener {
    fn choose_start<'a>(
        &'a self,
        partition: &'a TopicPartition,
    ) -> BoxFuture<'a, Result<Option<StartOffset>, Box<dyn Error + Send + Sync>>> {
        Box::pin(async move {
            if !self.is_input(partition) {
                let offsets = self.admin.list_group_offsets(&self.group).await?;
                let is_committed = offsets
                    .iter()
                    .any(|it| it.topic == *partition.0 && it.partition == partition.1);
                return Ok((!is_committed).then_some(StartOffset::Earliest));
            }
            match &self.own {
                Some(own) => own.choose_start(partition).await,
                None => Ok(None),
            }
        })
    }

    fn on_partitions_assigned(&self, partitions: &[TopicPartition]) {
        if let (Some(own), Some(inputs)) = (&self.own, self.inputs(partitions)) {
            own.on_partitions_assigned(&inputs);
        }
    }

    fn on_partitions_revoked<'a>(&'a self, partitions: &'a [TopicPartition]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let (Some(own), Some(inputs)) = (&self.own, self.inputs(partitions)) {
                own.on_partitions_revoked(&inputs).await;
            }
        })
    }

    fn on_partitions_lost(&self, partitions: &[TopicPartition]) {
        if let (Some(own), Some(inputs)) = (&self.own, self.inputs(partitions)) {
            own.on_partitions_lost(&inputs);
        }
    }
}

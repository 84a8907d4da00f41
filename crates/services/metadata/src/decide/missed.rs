//! Gives the survivors of a forced recovery the metadata that they have missed, from a later
//! restore point. Their older limits would delete the records that they take from the bucket, and
//! their groups would have positions in partitions that do not exist.
//!
//! A missed partition gets its replicas on the lost nodes. The next plan then recovers it like any
//! other partition without a survivor.

use std::collections::{HashMap, HashSet};

use quipu_coordinator::group::GroupId;
use quipu_model::{PartitionId, PartitionKey, TopicId, TopicName};
use quipu_proto::{
    internal::v1::{
        ClusterConfigChanged, GroupConfigChanged, MetadataRecord, PartitionAssignment,
        PartitionsAdded, RestorePoint, TopicCreated, TopicDeleted, TopicPoint, TopicRoleChanged,
        metadata_record::Record,
    },
    peer::v1::AlterGroup,
};

use super::{Decided, id_of, parse_id, refused, settings_record, with_state_topics};
use crate::{
    Assignment, BrokerError, BucketConfig, MetadataImage, Ownership, Reason, Role,
    image::role_record, is_push_setting, queue_topics, settings::StoredSettings, state_data_key,
};

type Settings = HashMap<String, String>;

/// The image after some records.
struct Draft(MetadataImage, Vec<Record>);

impl Draft {
    /// Leaves out a change that does not fit, because its records would stop all nodes.
    fn add(&mut self, decided: Decided) {
        let records = decided.map(|it| with_state_topics(&self.0, it));
        let applied = records
            .map_err(|it| it.message)
            .and_then(|it| self.apply(it));
        if let Err(error) = applied {
            tracing::warn!(error, "a recovery leaves out a part of the restore point");
        }
    }

    fn apply(&mut self, records: Vec<Record>) -> Result<(), String> {
        if records.is_empty() {
            return Ok(());
        }
        let mut after = self.0.clone();
        for record in records.iter().cloned().map(Some) {
            after
                .apply(MetadataRecord { record })
                .map_err(|it| it.to_string())?;
        }
        self.0 = after;
        self.1.extend(records);
        Ok(())
    }
}

/// Returns the records of a plan, and those that add the topics, the roles and the settings of a
/// restore point. Topics and groups that the point lacks stay.
pub fn with_missed(image: &MetadataImage, plan: &[Record], point: &RestorePoint) -> Vec<Record> {
    let mut draft = Draft(image.clone(), Vec::new());
    if draft.apply(plan.to_vec()).is_err() {
        return plan.to_vec();
    }
    let saved = point.settings.iter().flat_map(|it| &it.records);
    let saved = saved.filter_map(|it| it.record.as_ref());
    let config = saved.clone().find_map(|it| match it {
        Record::ClusterConfigChanged(it) => Some(it.config.clone()),
        _ => None,
    });
    draft.add(Ok(of_cluster(&draft.0, config.unwrap_or_default())));
    let topics = point.topics.iter();
    for topic in topics.clone().filter(|it| data_of(it).is_none()) {
        draft.add(of_topic(&draft.0, topic));
    }
    for topic in topics.clone() {
        if data_of(topic).is_some_and(|it| draft.0.topic_by_id(it).is_some()) {
            draft.add(of_topic(&draft.0, topic));
        }
    }
    let ids = topics.map(|it| parse_id(&it.topic_id));
    let left_out: HashSet<_> = ids
        .filter(|it| draft.0.topic_by_id(*it).is_none())
        .collect();
    for record in saved {
        match record {
            Record::MirrorChanged(it) if !draft.0.mirrors.contains_key(&it.name) => {
                draft.add(Ok(vec![record.clone()]));
            }
            Record::TopicRoleChanged(it) => draft.add(Ok(Vec::from_iter(of_role(&draft.0, it)))),
            Record::GroupConfigChanged(it)
                if !queue_topics(&it.config).any(|it| left_out.contains(&it)) =>
            {
                draft.add(of_group(&draft.0, it));
            }
            _ => {}
        }
    }
    draft.1
}

/// Refuses the topic of a coordinator until a recovery has looked for it in the bucket. A new one
/// would have the same id, and hide the saved offsets, keys or exchanges.
pub(super) fn check_recovered(image: &MetadataImage) -> Result<(), BrokerError> {
    let lost = &image.removed_nodes;
    let may_miss = !lost.is_empty() && image.cluster_config.bucket.url.is_some();
    let waits = |it: &Assignment| !it.is_moving() && it.lacks_majority(lost);
    if may_miss && image.partitions().any(|it| waits(it.2)) {
        let message = "the cluster is recovering its partitions: retry when `quipu cluster status` shows their leaders";
        return Err(refused(Reason::CoordinatorLoading, message.to_owned()));
    }
    Ok(())
}

/// Returns the topic whose queues or streams have their state in this one.
fn data_of(saved: &TopicPoint) -> Option<TopicId> {
    let (topic, partition) = (parse_id(&saved.topic_id), PartitionId::new(0));
    state_data_key(PartitionKey { topic, partition }).map(|it| it.topic)
}

/// The operator may have changed the use of the bucket for this recovery.
fn of_cluster(image: &MetadataImage, mut config: Settings) -> Vec<Record> {
    let own = image.cluster_config.given();
    for name in [
        BucketConfig::URL,
        BucketConfig::READ_ONLY,
        BucketConfig::SKIP_MISSING,
    ] {
        config.remove(name);
        config.extend(own.get(name).map(|it| (name.to_owned(), it.clone())));
    }
    let is_changed = config != *own;
    Vec::from_iter(
        is_changed.then_some(Record::ClusterConfigChanged(ClusterConfigChanged {
            config,
        })),
    )
}

fn of_topic(image: &MetadataImage, saved: &TopicPoint) -> Decided {
    let lost = image.removed_nodes.iter().map(|it| it.get());
    let assignment = PartitionAssignment {
        replicas: lost
            .take(saved.replication_factor.max(1) as usize)
            .collect(),
        pinned: false,
        replication_factor: saved.replication_factor,
    };
    let (topic_id, count) = (saved.topic_id.clone(), saved.partitions.len());
    if let Some(topic) = image.topic_by_id(parse_id(&topic_id)) {
        let partitions = vec![assignment; count.saturating_sub(topic.assignments.len())];
        let added = (!partitions.is_empty()).then_some(Record::PartitionsAdded(PartitionsAdded {
            topic_id,
            partitions,
        }));
        let changed = settings_record(image, topic, saved.settings.clone())?;
        return Ok(changed.into_iter().chain(added).collect());
    }
    // A user has deleted such a predecessor before the point. A topic that a client has created
    // since the loss stays, and makes this change fail.
    let is_earlier = |it: &Assignment| {
        it.recovered_end.is_some() || it.holders().any(|it| image.removed_nodes.contains(&it))
    };
    let predecessor = image.topic(&TopicName::new(&saved.name)?);
    let predecessor = predecessor.filter(|it| it.assignments.iter().any(is_earlier));
    let deleted = predecessor.map(|it| {
        Record::TopicDeleted(TopicDeleted {
            topic_id: id_of(it),
            name: saved.name.clone(),
        })
    });
    let StoredSettings { config, as_given } = StoredSettings::new(saved.settings.clone())?;
    let created = Record::TopicCreated(TopicCreated {
        name: saved.name.clone(),
        topic_id,
        partitions: vec![assignment; count],
        config,
        as_given,
        is_automatic: false,
        replica_choice: image.storable_choice(saved.replica_choice()),
        earlier_partition_counts: saved.earlier_partition_counts.clone(),
    });
    Ok(deleted.into_iter().chain([created]).collect())
}

fn of_role(image: &MetadataImage, saved: &TopicRoleChanged) -> Option<Record> {
    let topic = image.topic_by_id(parse_id(&saved.topic_id))?;
    let mut owner = Ownership::from(saved.role.clone()?);
    // New records reuse the offsets after a recovered end.
    for (start, assignment) in owner.starts.iter_mut().zip(&*topic.assignments) {
        *start = assignment
            .recovered_end
            .map_or(*start, |it| it.offset.get().min(*start));
    }
    let is_changed = owner.role != Role::Unclaimed && topic.stored_owner() != Some(&owner);
    is_changed.then(|| role_record(topic.id, Some(owner)))
}

fn of_group(image: &MetadataImage, saved: &GroupConfigChanged) -> Decided {
    let own = image.group_configs.given(&GroupId::new(&saved.group)?);
    let mut set = saved.config.clone();
    set.retain(|name, _| !is_push_setting(name));
    let alter = AlterGroup {
        group: saved.group.clone(),
        set,
        reset: own.into_keys().collect(),
    };
    Ok(Vec::from_iter(image.group_configs.decide(alter)?))
}

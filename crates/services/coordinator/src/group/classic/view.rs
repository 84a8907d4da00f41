//! Descriptions of classic groups.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use quipu_model::{PartitionId, PartitionKey, TopicId};

use super::{ClassicGroup, Member, Phase, consumer_protocol};
use crate::{
    group::{
        assign::Assignor, event::Assignment, names::MemberId, spec::MemberSpec, view::MemberView,
    },
    topics::TopicsView,
};

/// The description of a classic group, without its offsets.
#[derive(Clone, Debug)]
pub struct ClassicDescription {
    /// The state, as Kafka names it.
    pub state: &'static str,
    pub protocol_type: Box<str>,
    pub protocol: Box<str>,
    pub members: Vec<ClassicMemberView>,
}

/// The description of a member of a classic group.
#[derive(Clone, Debug)]
pub struct ClassicMemberView {
    pub id: MemberId,
    pub instance: Option<Box<str>>,
    pub client: Box<str>,
    pub client_host: Box<str>,
    pub metadata: Bytes,
    pub assignment: Bytes,
}

impl ClassicGroup {
    /// Describes the group as Kafka does: metadata and assignments are included only if the group
    /// is stable.
    pub(in crate::group) fn describe(&self) -> ClassicDescription {
        let is_stable = matches!(self.phase, Phase::Stable { .. });
        let shown = |bytes: Bytes| if is_stable { bytes } else { Bytes::new() };
        let members = self.members.iter();
        let members = members.map(|(id, member)| ClassicMemberView {
            id: id.clone(),
            instance: member.instance.clone(),
            client: member.client.clone(),
            client_host: member.client_host.clone(),
            metadata: shown(member.metadata(&self.protocol)),
            assignment: shown(member.assignment.clone()),
        });
        ClassicDescription {
            state: match self.phase {
                Phase::Empty => "Empty",
                Phase::PreparingRebalance { .. } => "PreparingRebalance",
                Phase::CompletingRebalance { .. } => "CompletingRebalance",
                Phase::Stable { .. } => "Stable",
            },
            protocol_type: self.protocol_type.clone(),
            protocol: if is_stable {
                self.protocol.clone()
            } else {
                "".into()
            },
            members: members.collect(),
        }
    }

    /// Returns the topics that members subscribe to or still own. Returns `None` unless all of them
    /// use the consumer protocol.
    pub(in crate::group) fn read_topics(&self, topics: &TopicsView) -> Option<BTreeSet<TopicId>> {
        if &*self.protocol_type != "consumer" {
            return None;
        }
        let (mut read, mut seen) = (BTreeSet::new(), HashSet::new());
        let id_of = |name: Box<str>| Some(topics.get(&name)?.id);
        for member in self.members.values() {
            // During a rebalance, any of the protocols can be chosen.
            for protocol in member
                .protocols
                .iter()
                .filter(|it| seen.insert(&it.metadata[..]))
            {
                let subscribed = consumer_protocol::subscription(&protocol.metadata)?;
                read.extend(subscribed.into_iter().filter_map(id_of));
            }
            let owned = consumer_protocol::assignment(&member.assignment);
            read.extend(owned.into_iter().filter_map(|(name, _)| id_of(name)));
        }
        Some(read)
    }

    /// Returns each owned partition with the client id of its owner.
    pub(in crate::group) fn clients(&self, topics: &TopicsView) -> BTreeMap<PartitionKey, &str> {
        let clients = self.members.values().flat_map(|member| {
            let owned = owned_partitions(member, topics).into_iter();
            owned.map(move |key| (key, &*member.client))
        });
        clients.collect()
    }

    /// Describes the members like those of consumer groups. Subscriptions and assignments are known
    /// only if the members use the consumer protocol.
    pub(in crate::group) fn members(&self, topics: &TopicsView) -> Vec<MemberView> {
        let members = self.members.iter();
        let mut subscriptions = HashMap::new();
        let view = |(id, member): (&MemberId, &Member)| {
            let subscribed = subscriptions.entry(member.metadata(&self.protocol));
            let subscribed = subscribed.or_insert_with_key(|metadata| {
                let names = consumer_protocol::subscription(metadata);
                Arc::new(BTreeSet::from_iter(names.into_iter().flatten()))
            });
            MemberView {
                id: id.clone(),
                spec: MemberSpec {
                    instance: member.instance.clone(),
                    client: member.client.clone(),
                    subscriber: None,
                    client_host: member.client_host.clone(),
                    rack: "".into(),
                    topics: Arc::clone(subscribed),
                    pattern: None,
                    assignor: Assignor::default(),
                    session_timeout: member.session_timeout,
                    rebalance_timeout: member.rebalance_timeout,
                },
                assignment: Assignment {
                    epoch: self.generation,
                    owned: owned_partitions(member, topics),
                    revoking: Vec::new(),
                },
                target: Vec::new(),
            }
        };
        members.map(view).collect()
    }
}

/// Returns the existing partitions in a member's assignment.
fn owned_partitions(member: &Member, topics: &TopicsView) -> Vec<PartitionKey> {
    let mut owned = Vec::new();
    for (name, numbers) in consumer_protocol::assignment(&member.assignment) {
        let Some(topic) = topics.get(&name) else {
            continue;
        };
        let numbers = BTreeSet::from_iter(numbers).into_iter();
        let numbers = numbers.filter(|it| (*it as usize) < topic.racks.len());
        owned.extend(numbers.map(|number| PartitionKey {
            topic: topic.id,
            partition: PartitionId::new(number),
        }));
    }
    owned
}

//! The stored form of consumer group members.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quipu_model::{PartitionId, PartitionKey, TopicId};

use super::milliseconds;
use crate::{
    DecodeError,
    group::spec::MemberSpec,
    proto::{HeartbeatMember, MemberValue, OwnedPartition, OwnedTopic, SubscriberValue},
    topics::Subscriber,
};

/// The stored state of a member.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredMember {
    pub spec: MemberSpec,
    /// The owned partitions, each with the epoch in which the member received it.
    pub owned: BTreeMap<PartitionKey, u64>,
    /// The revoked partitions, each with the epoch of its revocation.
    pub revoking: BTreeMap<PartitionKey, u64>,
    /// The state of heartbeat delivery. `None` if the member has a session.
    pub heartbeat_state: Option<HeartbeatState>,
}

/// The delivery state of a member without a session, which receives changes only in heartbeat
/// responses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeartbeatState {
    /// The epoch in the last response.
    pub epoch: u64,
    /// The epoch in the request that the last response answered. If the response was lost, the
    /// member sends this epoch again.
    pub previous_epoch: u64,
    /// Whether the member left temporarily. It has released all partitions, and its instance is
    /// expected to return with another member id.
    pub away: bool,
}

impl From<&StoredMember> for MemberValue {
    fn from(member: &StoredMember) -> Self {
        let spec = &member.spec;
        let mut owned = BTreeMap::<TopicId, Vec<OwnedPartition>>::new();
        for (key, since) in &member.owned {
            owned.entry(key.topic).or_default().push(OwnedPartition {
                partition: key.partition.get(),
                since: *since,
                revoked: member.revoking.get(key).copied().unwrap_or_default(),
            });
        }
        let owned = owned.into_iter().map(|(topic, partitions)| OwnedTopic {
            topic_id: topic.as_bytes().to_vec().into(),
            partitions,
        });
        let text = |text: &Option<Box<str>>| text.as_deref().unwrap_or_default().to_owned();
        Self {
            instance_id: text(&spec.instance),
            client_id: spec.client.to_string(),
            rack: spec.rack.to_string(),
            topics: spec.topics.iter().map(ToString::to_string).collect(),
            pattern: text(&spec.pattern),
            assignor: spec.assignor.to_string(),
            session_timeout_ms: milliseconds(spec.session_timeout),
            rebalance_timeout_ms: milliseconds(spec.rebalance_timeout),
            owned: owned.collect(),
            subscriber: spec.subscriber.as_ref().map(|subscriber| SubscriberValue {
                principal: subscriber.principal.to_string(),
                address: subscriber.address.to_string(),
            }),
            classic: None,
            share: None,
            heartbeats: member
                .heartbeat_state
                .map(|heartbeat_state| HeartbeatMember {
                    client_host: spec.client_host.to_string(),
                    epoch: heartbeat_state.epoch,
                    before: heartbeat_state.previous_epoch,
                    away: heartbeat_state.away,
                }),
        }
    }
}

impl TryFrom<MemberValue> for StoredMember {
    type Error = DecodeError;

    fn try_from(value: MemberValue) -> Result<Self, DecodeError> {
        let some = |text: String| (!text.is_empty()).then(|| text.into_boxed_str());
        let (mut owned, mut revoking) = (BTreeMap::new(), BTreeMap::new());
        for topic in value.owned {
            let id = <[u8; 16]>::try_from(&topic.topic_id[..]);
            let id = id.map_err(|_| DecodeError::InvalidField("the topic id"))?;
            for found in topic.partitions {
                let key = PartitionKey {
                    topic: TopicId::from_bytes(id),
                    partition: PartitionId::new(found.partition),
                };
                owned.insert(key, found.since);
                if found.revoked > 0 {
                    revoking.insert(key, found.revoked);
                }
            }
        }
        let (client_host, heartbeat_state) = match value.heartbeats {
            None => (String::new(), None),
            Some(member) => {
                let heartbeat_state = HeartbeatState {
                    epoch: member.epoch,
                    previous_epoch: member.before,
                    away: member.away,
                };
                (member.client_host, Some(heartbeat_state))
            }
        };
        Ok(Self {
            spec: MemberSpec {
                instance: some(value.instance_id),
                client: value.client_id.into(),
                client_host: client_host.into(),
                rack: value.rack.into(),
                topics: Arc::new(value.topics.into_iter().map(Into::into).collect()),
                pattern: some(value.pattern),
                subscriber: value.subscriber.map(TryInto::try_into).transpose()?,
                // An assignor of a later version is replaced by the default.
                assignor: value.assignor.parse().unwrap_or_default(),
                session_timeout: Duration::from_millis(value.session_timeout_ms.into()),
                rebalance_timeout: Duration::from_millis(value.rebalance_timeout_ms.into()),
            },
            owned,
            revoking,
            heartbeat_state,
        })
    }
}

impl TryFrom<SubscriberValue> for Subscriber {
    type Error = DecodeError;

    fn try_from(value: SubscriberValue) -> Result<Self, DecodeError> {
        match (value.principal.parse(), value.address.parse()) {
            (Ok(principal), Ok(address)) => Ok(Self { principal, address }),
            _ => Err(DecodeError::InvalidField("the subscriber")),
        }
    }
}

//! The records that a coordinator stores in the internal topic.

mod classic;
mod consumer;
mod share;

use std::time::Duration;

use prost::Message;
use quipu_model::{
    LeaderEpoch, PartitionId, PartitionKey, ProducerId, TimestampMs, TopicId, TransactionNumber,
};

pub(super) use self::{
    classic::StoredClassicMember,
    consumer::{HeartbeatState, StoredMember},
    share::StoredShareMember,
};
use super::{
    names::{GroupId, MemberId},
    offsets::{CommittedOffset, CommittedPosition, PendingOffset},
};
use crate::{
    DecodeError, StoredRecord,
    proto::{
        GroupKey, GroupRecordKey, GroupValue, MemberKey, MemberValue, OffsetKey, OffsetValue,
        PendingOffsetKey, PendingOffsetValue, StoredGroupKind, group_record_key::Key,
    },
};

/// The kind of a group's members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupKind {
    /// The group has no members.
    Empty,
    /// The coordinator assigns the partitions.
    Consumer,
    /// A member assigns the partitions.
    Classic,
    /// The members share the records of their partitions. The group keeps this kind even without
    /// members.
    Share,
}

/// The stored state of a group, without its offsets and members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredGroup {
    pub kind: GroupKind,
    pub epoch: u64,
    /// The time at which the last member left.
    pub empty_since: Option<TimestampMs>,
    /// Set only for classic groups.
    pub classic: Option<StoredClassic>,
}

/// The additional stored state of a classic group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredClassic {
    pub protocol_type: Box<str>,
    pub protocol: Box<str>,
    pub leader: Option<MemberId>,
}

/// A change of the stored state. A record without a value deletes its key.
#[derive(Clone, Debug, PartialEq)]
pub enum GroupRecord {
    Offset {
        group: GroupId,
        partition: PartitionKey,
        value: Option<CommittedOffset>,
    },
    PendingOffset {
        group: GroupId,
        partition: PartitionKey,
        producer: ProducerId,
        value: Option<PendingOffset>,
    },
    /// A marker that found no pending offsets. It changes nothing.
    EmptyMarker { producer: ProducerId },
    Group {
        group: GroupId,
        value: Option<StoredGroup>,
    },
    Member {
        group: GroupId,
        member: MemberId,
        value: Option<StoredMember>,
    },
    /// A member of a classic group. Its deletion is stored as a `Member` record without a value.
    ClassicMember {
        group: GroupId,
        member: MemberId,
        value: StoredClassicMember,
    },
    /// A member of a share group. Its deletion is stored as a `Member` record without a value.
    ShareMember {
        group: GroupId,
        member: MemberId,
        value: StoredShareMember,
    },
}

impl StoredRecord for GroupRecord {
    fn encode(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        let (key, value) = match self {
            Self::Offset {
                group,
                partition,
                value,
            } => {
                let key = Key::Offset(offset_key(group, *partition));
                let value = value
                    .as_ref()
                    .map(|value| encode_offset(value).encode_to_vec());
                (key, value)
            }
            Self::PendingOffset {
                group,
                partition,
                producer,
                value,
            } => encode_pending(
                Some(offset_key(group, *partition)),
                *producer,
                value.as_ref(),
            ),
            Self::EmptyMarker { producer } => encode_pending(None, *producer, None),
            Self::Group { group, value } => {
                let key = Key::Group(GroupKey {
                    group: group.to_string(),
                });
                let value = value.as_ref().map(encode_group);
                (key, value.map(|value| value.encode_to_vec()))
            }
            Self::Member {
                group,
                member,
                value,
            } => {
                let value = value.as_ref().map(MemberValue::from);
                encode_member(group, member, value)
            }
            Self::ClassicMember {
                group,
                member,
                value,
            } => encode_member(group, member, Some(value.into())),
            Self::ShareMember {
                group,
                member,
                value,
            } => encode_member(group, member, Some(value.into())),
        };
        (GroupRecordKey { key: Some(key) }.encode_to_vec(), value)
    }

    fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Option<Self>, DecodeError> {
        let key = key.ok_or(DecodeError::MissingKey)?;
        if key.is_empty() {
            return Ok(None);
        }
        match GroupRecordKey::decode(key)?.key {
            Some(Key::Offset(key)) => {
                let value = value.map(OffsetValue::decode).transpose()?;
                Ok(Some(Self::Offset {
                    group: group(&key.group)?,
                    partition: partition(&key.topic_id, key.partition)?,
                    value: value.map(decode_offset),
                }))
            }
            Some(Key::PendingOffset(key)) => decode_pending(key, value).map(Some),
            Some(Key::Group(key)) => {
                let value = value.map(GroupValue::decode).transpose()?;
                Ok(Some(Self::Group {
                    group: group(&key.group)?,
                    value: value.map(decode_group),
                }))
            }
            Some(Key::Member(key)) => {
                let mut value = value.map(MemberValue::decode).transpose()?;
                let group = group(&key.group)?;
                let member = MemberId::new(&key.member);
                let member = member.map_err(|_| DecodeError::InvalidField("the member id"))?;
                let classic = value.as_mut().and_then(|value| value.classic.take());
                let share = value.as_mut().and_then(|value| value.share.take());
                Ok(Some(match (value, classic, share) {
                    (Some(value), Some(classic), _) => Self::ClassicMember {
                        group,
                        member,
                        value: StoredClassicMember::new(value, classic),
                    },
                    (Some(value), None, Some(share)) => Self::ShareMember {
                        group,
                        member,
                        value: StoredShareMember::new(value, share),
                    },
                    (value, ..) => Self::Member {
                        group,
                        member,
                        value: value.map(StoredMember::try_from).transpose()?,
                    },
                }))
            }
            None => Err(DecodeError::UnknownKeyKind),
        }
    }
}

impl GroupRecord {
    /// Returns the record for a restored cluster, whose topics have other ids. Members and open
    /// transactions are not restored. The leader epochs of the old cluster have no meaning there.
    pub fn for_restore(
        self,
        new_id: impl Fn(TopicId) -> TopicId,
        now: TimestampMs,
    ) -> Option<Self> {
        match self {
            Self::Offset {
                group,
                partition,
                value,
            } => Some(Self::Offset {
                group,
                partition: PartitionKey {
                    topic: new_id(partition.topic),
                    ..partition
                },
                value: value.map(|it| CommittedOffset {
                    leader_epoch: None,
                    ..it
                }),
            }),
            Self::Group { group, value } => {
                let emptied = |it: StoredGroup| StoredGroup {
                    kind: if it.kind == GroupKind::Share {
                        it.kind
                    } else {
                        GroupKind::Empty
                    },
                    classic: None,
                    empty_since: Some(now),
                    ..it
                };
                Some(Self::Group {
                    group,
                    value: value.map(emptied),
                })
            }
            _ => None,
        }
    }
}

fn group(name: &str) -> Result<GroupId, DecodeError> {
    GroupId::new(name).map_err(|_| DecodeError::InvalidField("the group id"))
}

fn partition(topic: &[u8], partition: u32) -> Result<PartitionKey, DecodeError> {
    let topic = topic
        .try_into()
        .map_err(|_| DecodeError::InvalidField("the topic id"))?;
    Ok(PartitionKey {
        topic: TopicId::from_bytes(topic),
        partition: PartitionId::new(partition),
    })
}

fn offset_key(group: &GroupId, partition: PartitionKey) -> OffsetKey {
    OffsetKey {
        group: group.to_string(),
        topic_id: partition.topic.as_bytes().to_vec().into(),
        partition: partition.partition.get(),
    }
}

fn encode_pending(
    offset: Option<OffsetKey>,
    producer: ProducerId,
    value: Option<&PendingOffset>,
) -> (Key, Option<Vec<u8>>) {
    let key = Key::PendingOffset(PendingOffsetKey {
        offset,
        producer_id: producer.get(),
    });
    let value = value.map(|value| PendingOffsetValue {
        offset: Some(encode_offset(&value.offset)),
        transaction_number: value.number.get(),
    });
    (key, value.map(|value| value.encode_to_vec()))
}

fn decode_pending(key: PendingOffsetKey, value: Option<&[u8]>) -> Result<GroupRecord, DecodeError> {
    let producer = ProducerId::new(key.producer_id);
    let Some(key) = key.offset else {
        return Ok(GroupRecord::EmptyMarker { producer });
    };
    let decode_value = |bytes: &[u8]| -> Result<_, DecodeError> {
        let value = PendingOffsetValue::decode(bytes)?;
        let offset = value.offset.map(decode_offset);
        Ok(PendingOffset {
            offset: offset.ok_or(DecodeError::InvalidField("the pending offset"))?,
            number: TransactionNumber::new(value.transaction_number),
        })
    };
    Ok(GroupRecord::PendingOffset {
        group: group(&key.group)?,
        partition: partition(&key.topic_id, key.partition)?,
        producer,
        value: value.map(decode_value).transpose()?,
    })
}

fn encode_member(
    group: &GroupId,
    member: &MemberId,
    value: Option<MemberValue>,
) -> (Key, Option<Vec<u8>>) {
    let key = Key::Member(MemberKey {
        group: group.to_string(),
        member: member.to_string(),
    });
    (key, value.map(|value| value.encode_to_vec()))
}

/// Converts a timeout. This never saturates, because all timeouts fit into 31 bits.
fn milliseconds(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX)
}

fn encode_group(value: &StoredGroup) -> GroupValue {
    let classic = value.classic.as_ref();
    GroupValue {
        kind: match value.kind {
            GroupKind::Empty => StoredGroupKind::NoKind,
            GroupKind::Consumer => StoredGroupKind::ConsumerKind,
            GroupKind::Classic => StoredGroupKind::ClassicKind,
            GroupKind::Share => StoredGroupKind::ShareKind,
        }
        .into(),
        epoch: value.epoch,
        empty_since_ms: value.empty_since.map(TimestampMs::get),
        protocol_type: classic.map_or_else(String::new, |it| it.protocol_type.to_string()),
        protocol: classic.map_or_else(String::new, |it| it.protocol.to_string()),
        leader: classic
            .and_then(|it| it.leader.as_ref())
            .map_or_else(String::new, MemberId::to_string),
    }
}

fn decode_group(value: GroupValue) -> StoredGroup {
    let kind = match value.kind() {
        StoredGroupKind::NoKind => GroupKind::Empty,
        StoredGroupKind::ConsumerKind => GroupKind::Consumer,
        StoredGroupKind::ClassicKind => GroupKind::Classic,
        StoredGroupKind::ShareKind => GroupKind::Share,
    };
    StoredGroup {
        kind,
        epoch: value.epoch,
        empty_since: value.empty_since_ms.map(TimestampMs::new),
        classic: (kind == GroupKind::Classic).then(|| StoredClassic {
            protocol_type: value.protocol_type.into(),
            protocol: value.protocol.into(),
            leader: MemberId::new(&value.leader).ok(),
        }),
    }
}

fn encode_offset(value: &CommittedOffset) -> OffsetValue {
    OffsetValue {
        place: value.position.to_kafka(),
        leader_epoch: value.leader_epoch.map(LeaderEpoch::get),
        metadata: value.metadata.to_string(),
        committed_at_ms: value.committed_at.get(),
    }
}

fn decode_offset(value: OffsetValue) -> CommittedOffset {
    CommittedOffset {
        position: CommittedPosition::from_kafka(value.place),
        leader_epoch: value.leader_epoch.map(LeaderEpoch::new),
        metadata: value.metadata.into(),
        committed_at: TimestampMs::new(value.committed_at_ms),
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{LeaderEpoch, PartitionId, PartitionKey, TimestampMs, TopicId};

    use super::{CommittedOffset, CommittedPosition, GroupId, GroupRecord};
    use crate::StoredRecord;

    #[test]
    fn offset_records_round_trip() {
        let partition = PartitionKey {
            topic: TopicId::from_bytes([7; 16]),
            partition: PartitionId::new(3),
        };
        let stored = |value| GroupRecord::Offset {
            group: GroupId::new("g").unwrap(),
            partition,
            value,
        };
        let full = |place| {
            stored(Some(CommittedOffset {
                position: CommittedPosition::from_kafka(place),
                leader_epoch: Some(LeaderEpoch::new(0)),
                metadata: "m".into(),
                committed_at: TimestampMs::new(5),
            }))
        };
        let gone = stored(None);
        assert_eq!(full(42).encode().0, gone.encode().0);
        for record in [full(42), full(-2), gone] {
            let (key, value) = record.encode();
            let read = GroupRecord::decode(Some(&key), value.as_deref()).unwrap();
            assert_eq!(read, Some(record));
        }
        assert_eq!(GroupRecord::decode(Some(b""), None).unwrap(), None);
        assert!(GroupRecord::decode(None, None).is_err());
        assert!(GroupRecord::decode(Some(b"\xff"), None).is_err());
    }
}

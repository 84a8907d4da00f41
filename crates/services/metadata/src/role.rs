//! The roles of topics, and the table of what each role allows. `docs/topic-roles.md` has the same
//! table for users.

use std::{fmt, sync::Arc};

use quipu_model::{Offset, PartitionId, REDIS_STREAM, TopicName};
use quipu_proto::internal::v1::{MirroredTopic, TopicRole, topic_role::Kind};

use crate::error::{BrokerError, Reason};

/// The purpose of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Log,
    /// A log that a request for its metadata has created. A queue or stream can claim it while it
    /// is empty.
    Unclaimed,
    Queue,
    SqsQueue,
    AmqpQueue,
    AmqpStream,
    RedisStream,
    DeadLetters,
    /// The dead letters of an AMQP queue that matched no binding.
    AmqpDeadLetters,
    Schedules,
    /// A copy of a topic of another cluster.
    Mirror,
    /// The state of the cluster, of the queues of a topic, or of a stream.
    State,
    /// The settings from a release without roles name several owners, or one that is gone.
    Ambiguous,
}

/// The records that a command can delete from the start of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trim {
    Any,
    /// Those for which no queue and no group of a stream waits.
    Finished,
    Never,
}

/// The records that the limits of a topic delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// The user has chosen the limits, so only `quipu.share.retain.unfinished` holds them back.
    AsSet,
    /// The owner has chosen the limits, so they spare all that a queue or a group of a stream waits
    /// for.
    Finished,
    Off,
}

type Settings = &'static [(&'static str, &'static str)];

/// What a role allows.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// Settings that can get no other value.
    pub fixed: Settings,
    /// Values that take the place of the cluster's defaults.
    pub defaults: Settings,
    pub may_grow: bool,
    pub trim: Trim,
    pub retention: Retention,
    /// Whether only the owner's own deletion or an operator's removes the topic.
    pub is_protected: bool,
    /// Whether the topic is removed with its owner.
    pub ends_with_owner: bool,
}

const DELETE: (&str, &str) = ("cleanup.policy", "delete");
const APPEND_TIME: (&str, &str) = ("message.timestamp.type", "LogAppendTime");
const NO_STREAM: (&str, &str) = (REDIS_STREAM, "false");
const ANY_AGE: (&str, &str) = ("retention.ms", "-1");
const ANY_SIZE: (&str, &str) = ("retention.bytes", "-1");
const ANY_COUNT: (&str, &str) = ("retention.records", "-1");

const OPEN: Rules = Rules {
    fixed: &[],
    defaults: &[],
    may_grow: true,
    trim: Trim::Any,
    retention: Retention::AsSet,
    is_protected: false,
    ends_with_owner: false,
};

const OWNED: Rules = Rules {
    may_grow: false,
    is_protected: true,
    ends_with_owner: true,
    ..OPEN
};

/// The roles that records store. The others follow from the name or the settings of a topic.
const STORED: [(Role, Kind); 10] = [
    (Role::Log, Kind::Log),
    (Role::Unclaimed, Kind::Unclaimed),
    (Role::Queue, Kind::Queue),
    (Role::SqsQueue, Kind::SqsQueue),
    (Role::AmqpQueue, Kind::AmqpQueue),
    (Role::AmqpStream, Kind::AmqpStream),
    (Role::RedisStream, Kind::RedisStream),
    (Role::DeadLetters, Kind::DeadLetters),
    (Role::AmqpDeadLetters, Kind::AmqpDeadLetters),
    (Role::Mirror, Kind::Mirror),
];

impl Role {
    /// Returns whether the owner can be deleted on the condition that it has no messages.
    pub fn counts_before_deletion(self) -> bool {
        self == Self::AmqpQueue
    }

    pub const fn rules(self) -> Rules {
        match self {
            Self::Log | Self::Unclaimed => OPEN,
            Self::Queue => Rules {
                defaults: &[ANY_SIZE, ANY_COUNT],
                ..OPEN
            },
            Self::SqsQueue => Rules {
                fixed: &[DELETE, NO_STREAM, ANY_SIZE, ANY_COUNT],
                // Finished messages are deleted in whole segments.
                defaults: &[
                    ("retention.ms", "345600000"),
                    ("segment.bytes", "33554432"),
                    ANY_SIZE,
                    ANY_COUNT,
                ],
                may_grow: true,
                trim: Trim::Finished,
                retention: Retention::Finished,
                ..OWNED
            },
            Self::AmqpQueue => Rules {
                fixed: &[DELETE, NO_STREAM, APPEND_TIME],
                trim: Trim::Finished,
                retention: Retention::Finished,
                ..OWNED
            },
            Self::AmqpStream => Rules {
                fixed: &[DELETE, NO_STREAM, APPEND_TIME],
                defaults: &[ANY_AGE, ANY_SIZE, ANY_COUNT],
                ..OWNED
            },
            Self::RedisStream => Rules {
                fixed: &[DELETE, APPEND_TIME],
                defaults: &[ANY_AGE, ANY_SIZE, ANY_COUNT],
                ..OWNED
            },
            Self::DeadLetters => Rules {
                defaults: &[ANY_AGE, ANY_SIZE, ANY_COUNT],
                ..OPEN
            },
            Self::AmqpDeadLetters => Rules {
                defaults: &[("retention.ms", "604800000"), ANY_SIZE, ANY_COUNT],
                ends_with_owner: true,
                ..OPEN
            },
            Self::Schedules => Rules {
                fixed: &[DELETE, NO_STREAM],
                may_grow: false,
                trim: Trim::Finished,
                retention: Retention::Finished,
                ..OPEN
            },
            // The mirror repeats the deletions of its source.
            Self::Mirror => Rules {
                trim: Trim::Never,
                retention: Retention::Off,
                ends_with_owner: false,
                ..OWNED
            },
            // The controller refuses every change of an internal topic by its name.
            Self::State => Rules {
                trim: Trim::Never,
                ..OWNED
            },
            Self::Ambiguous => Rules {
                fixed: &[DELETE],
                trim: Trim::Never,
                retention: Retention::Off,
                ends_with_owner: false,
                ..OWNED
            },
        }
    }

    /// Returns the name of the role in APIs.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Unclaimed => "unclaimed",
            Self::Queue => "queue",
            Self::SqsQueue => "sqs-queue",
            Self::AmqpQueue => "amqp-queue",
            Self::AmqpStream => "amqp-stream",
            Self::RedisStream => "redis-stream",
            Self::DeadLetters => "dead-letters",
            Self::AmqpDeadLetters => "amqp-dead-letters",
            Self::Schedules => "schedules",
            Self::Mirror => "mirror",
            Self::State => "state",
            Self::Ambiguous => "ambiguous",
        }
    }

    /// Returns whether the owner is the queue whose group has the name of the topic.
    pub const fn is_queue(self) -> bool {
        matches!(self, Self::Queue | Self::SqsQueue | Self::AmqpQueue)
    }

    /// Returns whether the topic has the messages of a queue or a stream.
    pub const fn has_messages(self) -> bool {
        self.is_queue() || matches!(self, Self::AmqpStream | Self::RedisStream)
    }

    /// Returns whether a setting belongs to the owner, so that a request that replaces all settings
    /// of the topic leaves it alone.
    pub fn manages(self, setting: &str) -> bool {
        let Rules {
            fixed, defaults, ..
        } = self.rules();
        fixed.iter().chain(defaults).any(|it| it.0 == setting)
            || self.rules().is_protected
                && (setting == REDIS_STREAM || setting.starts_with("retention."))
    }

    pub(crate) fn to_kind(self) -> Kind {
        let stored = STORED.iter().find(|it| it.0 == self);
        stored.map_or(Kind::Log, |it| it.1)
    }

    pub fn of_kind(kind: Kind) -> Self {
        let stored = STORED.iter().find(|it| it.1 == kind);
        stored.map_or(Self::Log, |it| it.0)
    }
}

/// The stage in the life of an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Live,
    /// The topic takes no records from clients. The token identifies the deletion or the claim.
    Closed(u64),
    /// The owner was deleted, and the topic has stayed.
    Vacant,
}

/// The role of a topic, with its owner.
#[derive(Clone, Debug, PartialEq)]
pub struct Ownership {
    pub role: Role,
    /// The name that the user gave the queue or the stream. Empty for a log.
    pub name: String,
    pub phase: Phase,
    /// For each partition, the offset below which the records belong to deleted queues.
    pub(crate) starts: Vec<u64>,
    pub(crate) mirrored: Option<Arc<MirroredTopic>>,
    /// For each partition, the offset below which the records age by their timestamps.
    pub(crate) copied_ends: Vec<u64>,
}

impl Ownership {
    pub const LOG: Self = Self::of(Role::Log);

    pub fn new(role: Role, name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::of(role)
        }
    }

    pub(crate) const fn of(role: Role) -> Self {
        Self {
            role,
            name: String::new(),
            phase: Phase::Live,
            starts: Vec::new(),
            mirrored: None,
            copied_ends: Vec::new(),
        }
    }

    /// Keeps what the previous owner knew about the records of the topic.
    pub(crate) fn succeed(&mut self, before: &Self) {
        self.starts.clone_from(&before.starts);
        self.mirrored.clone_from(&before.mirrored);
        self.copied_ends.clone_from(&before.copied_ends);
    }

    pub(crate) fn in_phase(&self, phase: Phase) -> Self {
        Self {
            phase,
            ..self.clone()
        }
    }

    /// Returns the first offset that a queue with the name of the topic may deliver.
    pub fn start(&self, partition: PartitionId) -> Offset {
        let start = self.starts.get(partition.get() as usize);
        start.map_or(Offset::ZERO, |it| Offset::new(*it))
    }

    /// Returns whether the owner has this role, and was not deleted.
    pub fn is(&self, role: Role) -> bool {
        self.role == role && self.phase != Phase::Vacant
    }

    /// Returns the rules that apply at present.
    pub fn rules(&self) -> Rules {
        let rules = self.role.rules();
        let has_own_retention = self.mirrored.as_ref().is_some_and(|it| it.own_retention);
        match self.phase {
            Phase::Live if self.role == Role::Mirror && has_own_retention => Rules {
                retention: Retention::AsSet,
                ..rules
            },
            Phase::Live => rules,
            Phase::Closed(_) => Rules {
                may_grow: false,
                is_protected: true,
                ..rules
            },
            Phase::Vacant => Rules {
                trim: Trim::Any,
                is_protected: false,
                ..rules
            },
        }
    }

    /// Returns an error that names the owner.
    pub fn refusal(&self, topic: &TopicName, problem: impl fmt::Display) -> BrokerError {
        let subject = match self.role {
            Role::Ambiguous => "has no clear owner".to_owned(),
            Role::Unclaimed => "is being claimed by a queue or a stream".to_owned(),
            Role::Schedules => "has the schedules of another topic".to_owned(),
            Role::RedisStream => format!("is a Redis stream, {:?}", self.name),
            _ => format!("belongs to the {self}"),
        };
        let message = format!("topic {topic} {subject}, and {problem}");
        BrokerError::new(Reason::InvalidRequest, message)
    }

    /// Checks a deletion by a client that is neither the owner nor an operator.
    ///
    /// # Errors
    /// Returns an error that names the right command.
    pub fn check_deletion(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let command = match self.role {
            _ if !self.rules().is_protected => return Ok(()),
            role if role.is_queue() && self.phase == Phase::Live => "queue",
            _ => "topic",
        };
        let problem =
            format!("this request cannot delete it: run `quipu {command} delete {topic}`");
        Err(self.refusal(topic, problem))
    }

    pub(crate) fn check_growth(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let advice = match self.role {
            _ if self.rules().may_grow => return Ok(()),
            Role::RedisStream => format!(
                "if it has no Redis clients, run `quipu topic alter {topic} --reset {REDIS_STREAM}` first"
            ),
            Role::Mirror => "add them in the source cluster".to_owned(),
            _ => "spread the messages over several queues or topics".to_owned(),
        };
        Err(self.refusal(topic, format!("cannot get more partitions: {advice}")))
    }

    pub(crate) fn check_setting(
        &self,
        topic: &TopicName,
        name: &str,
        value: &str,
    ) -> Result<(), BrokerError> {
        match self.rules().fixed.iter().find(|it| it.0 == name) {
            Some((_, fixed)) if !value.trim().eq_ignore_ascii_case(fixed) => Err(BrokerError {
                reason: Reason::InvalidConfig,
                ..self.refusal(
                    topic,
                    format!(
                        "needs {name}={fixed}: leave this setting out, or copy the records to a topic of `quipu topic create`"
                    ),
                )
            }),
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Ownership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = match self.role {
            Role::Mirror => "mirror",
            Role::Queue => "queue",
            Role::SqsQueue => "SQS queue",
            Role::AmqpQueue => "AMQP queue",
            Role::AmqpStream => "AMQP stream",
            Role::RedisStream => "Redis stream",
            Role::DeadLetters => "dead letters of queue",
            Role::AmqpDeadLetters => "dead letters of AMQP queue",
            other => return f.write_str(other.as_str()),
        };
        let deleted = match self.phase {
            Phase::Vacant => "deleted ",
            _ => "",
        };
        write!(f, "{deleted}{noun} {:?}", self.name)
    }
}

impl From<TopicRole> for Ownership {
    fn from(stored: TopicRole) -> Self {
        Self {
            role: Role::of_kind(stored.kind()),
            phase: match stored.closed_by {
                _ if stored.is_vacant => Phase::Vacant,
                0 => Phase::Live,
                token => Phase::Closed(token),
            },
            name: stored.owner,
            starts: stored.starts,
            mirrored: stored.mirrored.map(Arc::new),
            copied_ends: stored.copied_ends,
        }
    }
}

impl From<Ownership> for TopicRole {
    fn from(owner: Ownership) -> Self {
        Self {
            kind: owner.role.to_kind().into(),
            owner: owner.name,
            closed_by: match owner.phase {
                Phase::Closed(token) => token,
                _ => 0,
            },
            is_vacant: owner.phase == Phase::Vacant,
            starts: owner.starts,
            mirrored: owner.mirrored.map(Arc::unwrap_or_clone),
            copied_ends: owner.copied_ends,
        }
    }
}

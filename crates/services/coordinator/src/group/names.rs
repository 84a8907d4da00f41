//! Names and errors of groups.

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use quipu_model::{PartitionKey, TopicId};
use uuid::Uuid;

/// The maximum length of the name of a group or a member, in bytes.
pub(crate) const MAX_NAME_BYTES: usize = 255;

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Creates a name.
            ///
            /// # Errors
            /// Returns an error if the name is empty or too long.
            pub fn new(name: &str) -> Result<Self, GroupError> {
                match name.len() {
                    1..=MAX_NAME_BYTES => Ok(Self(name.into())),
                    length => Err(GroupError::Invalid(format!(
                        concat!("a ", $what, " of {length} bytes is out of range: use 1 to {max}"),
                        length = length,
                        max = MAX_NAME_BYTES
                    ))),
                }
            }

            /// Returns the name as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

name! {
    /// The name of a group, with 1 to 255 bytes.
    GroupId, "group name"
}

name! {
    /// The id of a member, with 1 to 255 bytes.
    MemberId, "member id"
}

impl MemberId {
    /// Generates a unique id. It starts with `prefix`, which is shortened to 200 bytes.
    pub fn generate(prefix: &str) -> Self {
        let prefix = &prefix[..prefix.floor_char_boundary(200)];
        Self(format!("{prefix}-{}", Uuid::new_v4()).into())
    }
}

/// The reason why a group rejected a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    #[error("{0}")]
    Invalid(String),
    #[error("group {0} does not exist")]
    UnknownGroup(GroupId),
    #[error("group {0} has members: stop them first")]
    NotEmpty(GroupId),
    #[error("group {group} has members that read {} of these topics: unsubscribe or stop them first", topics.len())]
    Subscribed {
        group: GroupId,
        topics: BTreeSet<TopicId>,
    },
    #[error("member {0} is unknown to the group: it must join again")]
    UnknownMember(MemberId),
    #[error(
        "member {0} was removed: it sent no heartbeat or did not release its partitions in time"
    )]
    TimedOut(MemberId),
    #[error("member {0} was replaced by another member with the same instance id")]
    Replaced(MemberId),
    #[error("epoch {given} is outdated: the member received the partition in epoch {since}")]
    StaleEpoch { given: u64, since: u64 },
    #[error("the epoch of the member is {known}, not {given}")]
    EpochMismatch { given: u64, known: u64 },
    #[error("member {0} must give its epoch: the coordinator assigns this group's partitions")]
    EpochRequired(MemberId),
    #[error("the member does not own the partition")]
    NotOwned(PartitionKey),
    #[error("{what} may not exceed {max}: {advice}")]
    LimitReached {
        what: &'static str,
        max: usize,
        advice: &'static str,
    },
    #[error(
        "the coordinator has reached its limit of {max} {what}: delete abandoned groups with `quipu group delete`, or let their offsets expire with the cluster setting offsets.retention.minutes"
    )]
    CoordinatorFull { what: &'static str, max: usize },
    #[error(
        "the members of all groups on this node may hold {max} bytes, and the request needs more: retry later, or give the broker more --memory"
    )]
    OutOfMemory { max: usize },
    #[error(
        "group {0} has members that use another protocol: stop them first, or use another group"
    )]
    KindMismatch(GroupId),
    #[error("the member must join again with the id {0}")]
    MemberIdRequired(MemberId),
    #[error("no member of the group has the instance id {0:?}")]
    UnknownInstance(Box<str>),
    #[error("another member now has the instance id {0:?}")]
    FencedInstance(Box<str>),
    #[error("another member has the instance id {0:?}: it must leave first, or time out")]
    UnreleasedInstance(Box<str>),
    #[error("{0}")]
    InvalidPattern(String),
    #[error("assignor {0:?} is unknown: use uniform, rack or range")]
    UnknownAssignor(String),
    #[error("generation {given} is over: the member must join again")]
    StaleGeneration { given: i32 },
    #[error("the group is rebalancing: the member must join again")]
    RebalanceInProgress,
    #[error("the member supports no protocol that all other members support")]
    InconsistentProtocol,
    #[error("a session timeout of {given:?} is out of range: use {min:?} to {max:?}")]
    SessionTimeout {
        given: Duration,
        min: Duration,
        max: Duration,
    },
    #[error("metadata of {length} UTF-16 code units is too long: use at most {max}")]
    MetadataTooLong { length: usize, max: usize },
}

//! The requests of classic group members.

use bytes::Bytes;

use crate::group::names::MemberId;

/// The identity that a member gives in its requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClassicMember {
    pub id: MemberId,
    pub instance: Option<Box<str>>,
    pub generation: i32,
}

/// A `SyncGroup` request: the member requests its assignment. The leader's request contains the
/// assignments of all members.
#[derive(Clone, Debug)]
pub struct ClassicSync {
    pub member: ClassicMember,
    /// The protocol type that the member expects, if it names one.
    pub protocol_type: Option<Box<str>>,
    pub protocol: Option<Box<str>>,
    pub assignments: Vec<(Box<str>, Bytes)>,
}

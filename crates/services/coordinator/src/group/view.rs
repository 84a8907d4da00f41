//! Descriptions of groups.

use quipu_model::PartitionKey;

use super::{
    event::Assignment,
    names::{GroupId, MemberId},
    records::GroupKind,
    spec::MemberSpec,
};

/// An entry in the list of groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSummary {
    pub group: GroupId,
    pub kind: GroupKind,
    /// The type of the members' protocols, as Kafka names it. Empty if there is none.
    pub protocol_type: Box<str>,
    pub state: &'static str,
    pub members: usize,
}

/// The description of a group, without its offsets.
#[derive(Clone, Debug)]
pub struct GroupDescription {
    pub summary: GroupSummary,
    pub epoch: u64,
    pub assignor: String,
    pub members: Vec<MemberView>,
}

/// The description of a member.
#[derive(Clone, Debug)]
pub struct MemberView {
    pub id: MemberId,
    pub spec: MemberSpec,
    pub assignment: Assignment,
    /// The partitions that the member will own when the rebalance is finished.
    pub target: Vec<PartitionKey>,
}

//! Consumer groups.
//!
//! [`GroupCoordinator`] is the state machine of the groups in one partition of
//! `__consumer_offsets`. The members of a group either let the coordinator assign the partitions
//! (`consumer`) or assign them themselves (`classic`). Members of a share group can have the same
//! partitions (`share`).

mod assign;
mod classic;
mod consumer;
mod coordinator;
mod event;
mod member_memory;
mod names;
mod offsets;
mod pattern;
mod records;
mod share;
mod spec;
mod subscriptions;
mod tickets;
mod topics_change;
mod view;
#[cfg(test)]
mod work;

pub use self::{
    assign::Assignor,
    classic::{
        ClassicDescription, ClassicJoin, ClassicMember, ClassicMemberView, ClassicSync, Protocol,
    },
    consumer::{ConsumerHeartbeat, ConsumerHeartbeatResponse, Join},
    coordinator::{Commit, Committer, GroupCoordinator, Limits},
    event::{Assignment, Effects, Joined, JoinedMember, MemberNotification, Reply, Synced},
    member_memory::MemberMemory,
    names::{GroupError, GroupId, MemberId},
    offsets::{CommittedOffset, CommittedPosition},
    records::{GroupKind, GroupRecord},
    share::{ShareHeartbeat, ShareHeartbeatResponse},
    spec::MemberSpec,
    tickets::{Registration, Ticket, VoidTicket},
    view::{GroupDescription, GroupSummary, MemberView},
};

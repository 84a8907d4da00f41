//! openraft's type configuration, and the conversions between its types and those of the model.

use std::{collections::BTreeSet, fmt, sync::Arc};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::{
    EmptyNode, EntryPayload, impls::leader_id_std, vote::leader_id_std::CommittedLeaderId,
};
use quipu_model::{LogId, NodeId, Offset, RecordBatch, Term, Vote};
use quipu_remote::Change;
use quipu_storage::{Control, ControlKind, EntryInfo, EntryKind, LogEntry, Payload, Reservation};

use crate::protocol::pending_append::PendingAppend;

/// openraft's types in this crate. There is one leader per term, so a term is a leader epoch, and
/// an entry's id consists of a term and an index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig;

impl openraft::RaftTypeConfig for TypeConfig {
    type D = Proposal;
    type R = Applied;
    type NodeId = u64;
    type Node = EmptyNode;
    type Term = u64;
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, EmptyNode>;
    type Payload = EntryPayload<Proposal, Membership>;
    type Entry = openraft::Entry<CommittedLeaderId<u64>, Self::Payload>;
    type AsyncRuntime = crate::runtime::Runtime;
    type Responder<T>
        = CallbackResponder<T>
    where
        T: Send + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(crate) type RaftEntry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type RaftLogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type RaftVote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, EmptyNode>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type WriteResult = openraft::raft::ClientWriteResult<TypeConfig>;

/// The application data of a Raft log entry.
#[derive(Debug)]
pub(crate) enum Proposal {
    /// A batch with its data, either to be appended to this log or read from it for a follower.
    Batch {
        batch: RecordBatch,
        /// The pending append of the batch, if this node proposed it.
        pending_append: Option<Arc<PendingAppend>>,
        /// The space reserved for the batch. The last batch of a request holds the reservation for
        /// all of them.
        reservation: Option<Reservation>,
    },
    /// A batch that is already in the log, without its data, to be applied.
    Stored { next: Offset },
    /// Deletes the records below the offset.
    Trim(Offset),
    /// Changes the list of objects in the bucket. The bytes are a valid [`Change`].
    Remote(Bytes),
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Batch { batch, .. } => write!(f, "batch of {} bytes", batch.bytes().len()),
            Self::Stored { next } => write!(f, "batch up to {next}"),
            Self::Trim(before) => write!(f, "trim below {before}"),
            Self::Remote(_) => f.write_str("change of the objects"),
        }
    }
}

/// The response of openraft when an entry was applied. The offset is stored in the
/// [`PendingAppend`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Applied;

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("applied")
    }
}

type Callback<T> = Box<dyn FnOnce(Option<T>) + Send>;

/// Calls a function with the result of a proposal, or with `None` if the task that determines the
/// result ends first. The function runs on that task, which avoids a task switch.
pub(crate) struct CallbackResponder<T>(Option<Callback<T>>);

impl<T> CallbackResponder<T> {
    pub(crate) fn new(f: impl FnOnce(Option<T>) + Send + 'static) -> Self {
        Self(Some(Box::new(f)))
    }
}

impl<T: Send + 'static> openraft::raft::responder::Responder<TypeConfig, T>
    for CallbackResponder<T>
{
    fn on_complete(mut self, result: T) {
        if let Some(f) = self.0.take() {
            f(Some(result));
        }
    }
}

impl<T> Drop for CallbackResponder<T> {
    fn drop(&mut self) {
        if let Some(f) = self.0.take() {
            f(None);
        }
    }
}

pub(crate) fn is_sole_voter(node: u64, membership: &Membership) -> bool {
    let mut voters = membership.voter_ids();
    voters.next() == Some(node) && voters.next().is_none()
}

pub(crate) fn to_raft_id(id: LogId) -> RaftLogId {
    RaftLogId::new(CommittedLeaderId::new(id.term.get()), id.index.get())
}

pub(crate) fn from_raft_id(id: &RaftLogId) -> LogId {
    LogId::new(id.leader_id.term, id.index)
}

pub(crate) fn to_raft_vote(vote: Vote) -> RaftVote {
    let (term, node) = (vote.term.get(), vote.node.get());
    if vote.committed {
        RaftVote::new_committed(term, node)
    } else {
        RaftVote::new(term, node)
    }
}

pub(crate) fn from_raft_vote(vote: &RaftVote) -> Vote {
    let leader = vote.leader_id();
    Vote {
        term: Term::new(leader.term),
        node: NodeId::new(leader.voted_for),
        committed: vote.is_committed(),
    }
}

/// An entry to be appended to the log.
#[derive(Debug)]
pub(crate) struct EntryToAppend {
    pub(crate) entry: LogEntry,
    /// The append that waits for the entry on this node.
    pub(crate) pending_append: Option<Arc<PendingAppend>>,
    /// Must be held until the entry is written.
    pub(crate) reservation: Option<Reservation>,
}

/// Converts an entry from openraft's type to that of the log.
pub(crate) fn to_log_entry(entry: RaftEntry) -> Result<EntryToAppend, UnsupportedFormat> {
    let id = from_raft_id(&entry.log_id);
    let (mut waiting, mut taken) = (None, None);
    let payload = match entry.payload {
        EntryPayload::Blank => control(ControlKind::Blank, Bytes::new()),
        EntryPayload::Membership(membership) => {
            control(ControlKind::Membership, encode_membership(&membership))
        }
        EntryPayload::Normal(Proposal::Trim(before)) => control(
            ControlKind::Trim,
            Bytes::copy_from_slice(&before.get().to_be_bytes()),
        ),
        EntryPayload::Normal(Proposal::Remote(change)) => control(ControlKind::Remote, change),
        EntryPayload::Normal(Proposal::Batch {
            batch,
            pending_append,
            reservation,
        }) => {
            (waiting, taken) = (pending_append, reservation);
            if waiting.is_some() {
                Payload::Batch(batch)
            } else {
                Payload::Stamped(batch)
            }
        }
        EntryPayload::Normal(Proposal::Stored { .. }) => {
            return Err(UnsupportedFormat("an entry to append without its batch"));
        }
    };
    Ok(EntryToAppend {
        entry: LogEntry { id, payload },
        pending_append: waiting,
        reservation: taken,
    })
}

pub(crate) fn control(kind: ControlKind, bytes: Bytes) -> Payload {
    Payload::Control(Control { kind, bytes })
}

/// Converts an entry of the log, with the data of a batch, to openraft's type.
pub(crate) fn from_log_entry(entry: LogEntry) -> Result<RaftEntry, UnsupportedFormat> {
    let payload = match entry.payload {
        Payload::Batch(batch) | Payload::Stamped(batch) => EntryPayload::Normal(Proposal::Batch {
            batch,
            pending_append: None,
            reservation: None,
        }),
        Payload::Control(control) => from_control(&control)?,
    };
    Ok(RaftEntry {
        log_id: to_raft_id(entry.id),
        payload,
    })
}

/// Converts an entry of the log, without the data of a batch, to openraft's type.
pub(crate) fn from_entry_info(info: EntryInfo) -> Result<RaftEntry, UnsupportedFormat> {
    let payload = match info.kind {
        EntryKind::Batch { next, .. } => EntryPayload::Normal(Proposal::Stored { next }),
        EntryKind::Control(control) => from_control(&control)?,
    };
    Ok(RaftEntry {
        log_id: to_raft_id(info.id),
        payload,
    })
}

fn from_control(
    control: &Control,
) -> Result<EntryPayload<Proposal, Membership>, UnsupportedFormat> {
    match control.kind {
        ControlKind::Blank => Ok(EntryPayload::Blank),
        ControlKind::Remote => match Change::decode(&control.bytes) {
            Ok(_) => Ok(EntryPayload::Normal(Proposal::Remote(
                control.bytes.clone(),
            ))),
            Err(_) => Err(UnsupportedFormat(
                "a change of objects in an unknown format",
            )),
        },
        ControlKind::Membership => Ok(EntryPayload::Membership(decode_membership(&control.bytes)?)),
        ControlKind::Trim => Ok(EntryPayload::Normal(Proposal::Trim(decode_trim(
            &control.bytes,
        )?))),
    }
}

/// Returns the offset in a trim entry.
pub(crate) fn decode_trim(bytes: &[u8]) -> Result<Offset, UnsupportedFormat> {
    let before = <[u8; 8]>::try_from(bytes);
    let before = before.map_err(|_| UnsupportedFormat("a trim entry without a valid offset"))?;
    Ok(Offset::new(u64::from_be_bytes(before)))
}

/// The log contains data in a format that this version does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the Raft log contains {0}; run the version that wrote it, or replace this replica")]
pub(crate) struct UnsupportedFormat(&'static str);

impl From<UnsupportedFormat> for std::io::Error {
    fn from(error: UnsupportedFormat) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// The first byte of an encoded membership. Increment it when the format changes.
const MEMBERSHIP_VERSION: u8 = 1;

/// Encodes a membership: the version (1 byte), the number of voter sets (1 byte; 2 during a joint
/// change), each voter set, and the set of learners. A set consists of its length (2 bytes) and the
/// node ids (8 bytes each). All numbers are big-endian.
pub(crate) fn encode_membership(membership: &Membership) -> Bytes {
    let sets = membership.get_joint_config();
    let mut out = BytesMut::new();
    out.put_u8(MEMBERSHIP_VERSION);
    // openraft has one set, or two during a joint change.
    out.put_u8(sets.len() as u8);
    for set in sets {
        put_nodes(&mut out, set.iter().copied());
    }
    put_nodes(&mut out, membership.non_write_voter_ids());
    out.freeze()
}

fn put_nodes(out: &mut BytesMut, nodes: impl Iterator<Item = u64>) {
    let nodes: Vec<u64> = nodes.take(usize::from(u16::MAX)).collect();
    out.put_u16(nodes.len() as u16);
    for node in nodes {
        out.put_u64(node);
    }
}

pub(crate) fn decode_membership(mut bytes: &[u8]) -> Result<Membership, UnsupportedFormat> {
    const BAD: UnsupportedFormat = UnsupportedFormat("a membership in an unknown format");
    if bytes.try_get_u8().map_err(|_| BAD)? != MEMBERSHIP_VERSION {
        return Err(BAD);
    }
    let sets = bytes.try_get_u8().map_err(|_| BAD)?;
    let voters = (0..sets)
        .map(|_| get_nodes(&mut bytes).ok_or(BAD))
        .collect::<Result<Vec<_>, _>>()?;
    let learners = get_nodes(&mut bytes).ok_or(BAD)?;
    if !bytes.is_empty() {
        return Err(BAD);
    }
    Ok(Membership::new_with_defaults(voters, learners))
}

fn get_nodes(bytes: &mut &[u8]) -> Option<BTreeSet<u64>> {
    let count = bytes.try_get_u16().ok()?;
    (0..count).map(|_| bytes.try_get_u64().ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{Membership, decode_membership, encode_membership};

    #[test]
    fn memberships_round_trip() {
        let sets = [
            vec![],
            vec![BTreeSet::from([1])],
            vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, u64::MAX])],
        ];
        for voters in sets {
            let membership = Membership::new_with_defaults(voters, [7, 8]);
            let bytes = encode_membership(&membership);
            assert_eq!(decode_membership(&bytes).unwrap(), membership);
        }
    }

    #[test]
    fn invalid_memberships_are_rejected() {
        let membership = Membership::new_with_defaults(vec![BTreeSet::from([1, 2])], [3]);
        let bytes = encode_membership(&membership);
        for len in 0..bytes.len() {
            assert!(decode_membership(&bytes[..len]).is_err(), "{len}");
        }
        assert!(decode_membership(&[2, 0, 0, 0]).is_err());
        assert!(decode_membership(&[1, 1, 0xff, 0xff, 0]).is_err());
        assert!(decode_membership(&[&bytes[..], &[0]].concat()).is_err());
    }
}

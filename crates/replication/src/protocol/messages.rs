//! The messages between replicas, in types of the model. A transport encodes and decodes them.
//! openraft's types stay inside this crate: see `raft_messages`.

use bytes::Bytes;
use quipu_model::{LogId, NodeId, Offset, RaftIndex, Term, Vote};
use quipu_storage::{InvalidManifest, LogEntry};

use crate::protocol::type_config::UnsupportedFormat;

/// A request with a single response. Entries are sent as a stream of [`AppendRequest`]s instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Requests a vote.
    Vote(VoteRequest),
    /// Asks whether a vote would be granted. The transport must forward this request to the other
    /// replica. If the transport answered locally, an isolated replica could disrupt the current
    /// leader.
    PreVote(VoteRequest),
    /// Asks a leader whether it gives way to the sender, which could win an election. The response
    /// is granted unless the receiver leads, and its quorum is only slow.
    Challenge(VoteRequest),
    /// Names the last entry of a restarted replica, and asks for the receiver's. The response is
    /// granted if the receiver's timers are off. It wakes no group.
    Compare(VoteRequest),
    /// Sends a snapshot from which a follower continues.
    InstallSnapshot(SnapshotRequest),
    /// Asks a replica to take over the leadership.
    Transfer(TransferRequest),
    /// Asks a replica to quiesce.
    Quiesce(QuiesceRequest),
    /// Requests a snapshot of all entries that a replica has applied, for a replica whose log is
    /// damaged.
    FetchSnapshot,
    /// Requests batches. Responses can be large and must not delay heartbeats or new records.
    Copy(CopyRequest),
    /// Asks a replica that has lost acknowledged entries not to vote until it has this one.
    Abstain(RaftIndex),
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The response to each request with a [`VoteRequest`].
    Vote(VoteResponse),
    /// The response to [`Request::InstallSnapshot`].
    InstallSnapshot(SnapshotResponse),
    /// The response to [`Request::Transfer`].
    Transfer(TransferResponse),
    /// The response to [`Request::Quiesce`].
    Quiesce(QuiesceResponse),
    /// The response to [`Request::FetchSnapshot`].
    FetchSnapshot(SnapshotRequest),
    /// The response to [`Request::Copy`].
    Copy(CopyResponse),
    /// The response to [`Request::Abstain`].
    Abstain,
}

/// Lets the sender of a request extract the response that it expects.
macro_rules! try_from_response {
    ($($variant:ident($message:ty)),*) => {$(
        impl TryFrom<Response> for $message {
            type Error = Response;

            fn try_from(response: Response) -> Result<Self, Response> {
                match response {
                    Response::$variant(message) => Ok(message),
                    other => Err(other),
                }
            }
        }
    )*};
}

try_from_response!(
    Vote(VoteResponse),
    InstallSnapshot(SnapshotResponse),
    Transfer(TransferResponse),
    Quiesce(QuiesceResponse),
    FetchSnapshot(SnapshotRequest),
    Copy(CopyResponse)
);

/// A message that no replica of this version can have sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid message from another node: {0}")]
pub struct BadMessage(#[source] BadMessageReason);

/// The reason why a message is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum BadMessageReason {
    #[error(transparent)]
    Unknown(UnsupportedFormat),
    #[error(transparent)]
    Manifest(InvalidManifest),
    #[error("entry {0} does not follow the previous entry of the leader's log")]
    Order(LogId),
}

impl From<UnsupportedFormat> for BadMessage {
    fn from(error: UnsupportedFormat) -> Self {
        Self(BadMessageReason::Unknown(error))
    }
}

impl From<InvalidManifest> for BadMessage {
    fn from(error: InvalidManifest) -> Self {
        Self(BadMessageReason::Manifest(error))
    }
}

/// Entries from a leader, or a heartbeat if there are none.
#[derive(Clone, Debug)]
pub struct AppendRequest {
    /// The vote with which the sender leads.
    pub leader: Vote,
    /// The entry before the first one of `entries`.
    pub previous: Option<LogId>,
    /// The last entry that the leader knows to be committed.
    pub committed: Option<LogId>,
    /// Entries in log order, with batches as stored in the leader's log. Empty in a heartbeat.
    pub entries: Vec<LogEntry>,
}

impl AppendRequest {
    /// Checks that the entries can be consecutive entries of the leader's log.
    ///
    /// # Errors
    /// Returns an error that names the first entry with a wrong index or term.
    pub fn check_order(&self) -> Result<(), BadMessage> {
        let (mut index, mut term) = match self.previous {
            Some(previous) => (previous.index.next(), previous.term),
            None => (RaftIndex::default(), Term::default()),
        };
        for LogEntry { id, .. } in &self.entries {
            if id.index != index || id.term < term || id.term > self.leader.term {
                return Err(BadMessage(BadMessageReason::Order(*id)));
            }
            (index, term) = (index.next(), id.term);
        }
        Ok(())
    }
}

/// A follower's response to an [`AppendRequest`]. Responses arrive in the order of the
/// requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResponse {
    /// The follower's log matches the leader's up to this entry and is flushed.
    Matched(Option<LogId>),
    /// The follower lacks the request's previous entry, or has a different one at its index.
    Conflict(LogId),
    /// The follower has voted for a leader of a later term.
    HigherVote(Vote),
}

/// A candidate's request for a vote. In a pre-vote, the request only asks whether the vote
/// would be granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteRequest {
    /// The term of the election, and the candidate's node.
    pub candidate: Vote,
    /// The last entry of the candidate's log.
    pub last: Option<LogId>,
    /// Whether the candidate campaigns at the request of the current leader.
    pub transfer: bool,
}

impl VoteRequest {
    /// Returns a pre-vote that no replica can grant. Its answer names the voter's last entry.
    pub(crate) fn question(node: NodeId, last: Option<LogId>) -> Self {
        let candidate = Vote {
            term: Term::default(),
            node,
            committed: false,
        };
        Self {
            candidate,
            last,
            transfer: false,
        }
    }
}

/// The response to a [`VoteRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteResponse {
    /// The voter's current vote.
    pub vote: Vote,
    /// Whether the candidate received the vote.
    pub granted: bool,
    /// The last entry of the voter's log.
    pub last: Option<LogId>,
}

/// A snapshot of a replica. A leader sends it to a follower that is behind the start of the
/// leader's log. A replica whose log is damaged requests it from another replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRequest {
    /// The vote with which the sender leads.
    pub leader: Vote,
    /// The last entry that the snapshot includes.
    pub last: Option<LogId>,
    /// The entry that set the group's current members.
    pub members_at: Option<LogId>,
    /// The group's members, encoded as in the log's membership entries.
    pub members: Bytes,
    /// The offset of the first record after the snapshot.
    pub next_offset: Offset,
    /// The manifest of the log up to that offset, in the encoding of the storage crate. Empty if
    /// there is nothing to copy.
    pub manifest: Bytes,
    /// See [`quipu_storage::Manifest::recollection`].
    pub recollection: Bytes,
}

/// The response to a [`SnapshotRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotResponse {
    /// The follower's current vote.
    pub vote: Vote,
}

/// A leader's request that another replica takes over the leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferRequest {
    /// The vote with which the sender leads.
    pub leader: Vote,
    /// The node that becomes the leader.
    pub to: NodeId,
    /// The last entry that the new leader's log must contain.
    pub last: Option<LogId>,
}

/// The response to a [`TransferRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferResponse {
    /// The replica campaigns.
    Accepted,
    /// The replica's vote is not the sender's: it knows another leader or candidate.
    VoteChanged {
        /// The sender's vote.
        expected: Vote,
        /// The replica's vote.
        actual: Vote,
    },
    /// The replica's log lacks entries.
    LogNotFlushed {
        /// The entry that the log should contain.
        expected: Option<LogId>,
        /// The last entry of the log.
        actual: Option<LogId>,
    },
}

/// A leader's request to quiesce the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuiesceRequest {
    /// The vote with which the sender leads.
    pub leader: Vote,
    /// The leader's last entry. All members have it.
    pub last: LogId,
}

/// The response to a [`QuiesceRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuiesceResponse {
    /// The replica quiesces until an event wakes it.
    Agreed,
    /// The replica's log does not match the leader's, or it recently lost contact with the leader's
    /// node.
    Refused,
}

/// A request for batches as stored in the log of a replica, to copy them into the log of another
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyRequest {
    /// The offset of the first requested record.
    pub from: Offset,
    /// The exclusive end of the range. Only complete batches below it are returned.
    pub up_to: Offset,
    /// The maximum size of the response, unless the first batch is larger. A replica may return
    /// less.
    pub max_bytes: u32,
    /// Whether to include uncommitted batches, and the valid batches of a damaged log. Only a
    /// repair sets this, because it can identify the correct entries.
    pub uncommitted: bool,
    /// Whether the batches are newer than the catch-up. They do not count against its rate, because
    /// it could otherwise not outrun the producers.
    pub is_new: bool,
}

/// The response to a [`CopyRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyResponse {
    /// Complete batches, borrowed from the log. The receiver must check them before it adds them to
    /// a log. See [`quipu_storage::check_copied_batches`].
    Batches {
        /// The batches. The first one may start before the requested offset. Empty at the end of
        /// the range.
        bytes: Bytes,
        /// The offset at which the next request continues. It can be the end of the range if no
        /// further batch ends within it.
        next_offset: Offset,
    },
    /// The replica does not have the complete range.
    OutOfRange {
        /// The first offset that this replica retains.
        start: Offset,
        /// The offset after the last one that this replica knows to be committed.
        end: Offset,
    },
}

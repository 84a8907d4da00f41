//! Converts the messages between replicas to and from openraft's types.
//!
//! The conversions are not `From` implementations, which would make these types public.

use openraft::{
    alias::{SnapshotMetaOf, SnapshotOf},
    raft::{self, AppendError, TransferLeaderError},
};
use quipu_model::{LogId, NodeId, Vote};

use crate::{
    log::state_machine::SnapshotContents,
    protocol::{
        messages::{
            AppendRequest, AppendResponse, BadMessage, SnapshotRequest, SnapshotResponse,
            TransferRequest, TransferResponse, VoteRequest, VoteResponse,
        },
        type_config::{
            RaftLogId, RaftVote, StoredMembership, TypeConfig, UnsupportedFormat,
            decode_membership, encode_membership, from_log_entry, from_raft_id, from_raft_vote,
            to_log_entry, to_raft_id, to_raft_vote,
        },
    },
};

type Snapshot = SnapshotOf<TypeConfig, SnapshotContents>;

fn from_id(id: Option<RaftLogId>) -> Option<LogId> {
    id.as_ref().map(from_raft_id)
}

fn to_id(id: Option<LogId>) -> Option<RaftLogId> {
    id.map(to_raft_id)
}

impl AppendRequest {
    /// Converts openraft's request. The data of batches is shared, not copied.
    ///
    /// # Errors
    /// Returns an error if an entry has no data to send.
    pub(crate) fn from_raft(
        request: raft::AppendEntriesRequest<TypeConfig>,
    ) -> Result<Self, BadMessage> {
        let entries = request.entries.into_iter();
        Ok(Self {
            leader: from_raft_vote(&request.vote),
            previous: from_id(request.prev_log_id),
            committed: from_id(request.leader_commit),
            entries: entries
                .map(|entry| Ok(to_log_entry(entry)?.entry))
                .collect::<Result<_, UnsupportedFormat>>()?,
        })
    }

    /// Converts the request to openraft's types.
    ///
    /// # Errors
    /// Returns an error if the format of an entry is unknown, or the entries are not consecutive.
    pub(crate) fn into_raft(self) -> Result<raft::AppendEntriesRequest<TypeConfig>, BadMessage> {
        self.check_order()?;
        let entries = self.entries.into_iter().map(from_log_entry);
        Ok(raft::AppendEntriesRequest {
            vote: to_raft_vote(self.leader),
            prev_log_id: to_id(self.previous),
            entries: entries.collect::<Result<_, _>>()?,
            leader_commit: to_id(self.committed),
        })
    }
}

impl AppendResponse {
    pub(crate) fn from_raft(response: raft::AppendResult<TypeConfig>) -> Self {
        match response {
            Ok(matched) => Self::Matched(from_id(matched)),
            Err(AppendError::Conflict { log_id, hint: _ }) => Self::Conflict(from_raft_id(&log_id)),
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(from_raft_vote(&vote)),
        }
    }

    pub(crate) fn into_raft(self) -> raft::AppendResult<TypeConfig> {
        match self {
            Self::Matched(matched) => Ok(to_id(matched)),
            Self::Conflict(at) => Err(AppendError::Conflict {
                log_id: to_raft_id(at),
                hint: None,
            }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(to_raft_vote(vote))),
        }
    }
}

impl VoteRequest {
    pub(crate) fn from_raft(request: raft::VoteRequest<TypeConfig>) -> Self {
        Self {
            candidate: from_raft_vote(&request.vote),
            last: from_id(request.last_log_id),
            transfer: request.leadership_transfer_from.is_some(),
        }
    }

    /// `own` is the vote of the receiver. A transfer begins the term after that of the leader that
    /// asked for it, and a term has one leader. So the request need not name that leader.
    pub(crate) fn into_raft(self, own: Option<Vote>) -> raft::VoteRequest<TypeConfig> {
        let mut request = raft::VoteRequest::new(to_raft_vote(self.candidate), to_id(self.last));
        let has_asked = |it: &Vote| it.committed && it.term.get() + 1 == self.candidate.term.get();
        let leader = own.filter(|it| self.transfer && has_asked(it));
        request.leadership_transfer_from = leader.map(to_raft_vote);
        request
    }
}

impl VoteResponse {
    pub(crate) fn from_raft(response: raft::VoteResponse<TypeConfig>) -> Self {
        Self {
            vote: from_raft_vote(&response.vote),
            granted: response.vote_granted,
            last: from_id(response.last_log_id),
        }
    }

    pub(crate) fn into_raft(self) -> raft::VoteResponse<TypeConfig> {
        let vote = to_raft_vote(self.vote);
        raft::VoteResponse::new(vote, to_id(self.last), self.granted)
    }
}

impl SnapshotRequest {
    pub(crate) fn from_raft(vote: RaftVote, snapshot: Snapshot) -> Self {
        let (members, log) = (&snapshot.meta.last_membership, snapshot.snapshot.log);
        Self {
            leader: from_raft_vote(&vote),
            last: from_id(snapshot.meta.last_log_id),
            members_at: from_id(*members.log_id()),
            members: encode_membership(members.membership()),
            next_offset: snapshot.snapshot.next_offset,
            manifest: log.as_ref().map(|it| it.encode()).unwrap_or_default(),
            recollection: log.map(|it| it.recollection).unwrap_or_default(),
        }
    }

    /// Converts the request to openraft's types.
    ///
    /// # Errors
    /// Returns an error if the format of the members or of the manifest is unknown.
    pub(crate) fn into_raft(self) -> Result<(RaftVote, Snapshot), BadMessage> {
        let members = decode_membership(&self.members)?;
        let snapshot = Snapshot {
            meta: SnapshotMetaOf::<TypeConfig> {
                last_log_id: to_id(self.last),
                last_membership: StoredMembership::new(to_id(self.members_at), members),
            },
            snapshot: SnapshotContents {
                next_offset: self.next_offset,
                log: match self.manifest.is_empty() {
                    true => None,
                    false => Some(quipu_storage::Manifest {
                        recollection: self.recollection,
                        ..quipu_storage::Manifest::decode(self.manifest)?
                    }),
                },
            },
        };
        Ok((to_raft_vote(self.leader), snapshot))
    }
}

impl SnapshotResponse {
    pub(crate) fn from_raft(response: raft::SnapshotResponse<TypeConfig>) -> Self {
        let vote = from_raft_vote(&response.vote);
        Self { vote }
    }

    pub(crate) fn into_raft(self) -> raft::SnapshotResponse<TypeConfig> {
        raft::SnapshotResponse::new(to_raft_vote(self.vote))
    }
}

impl TransferRequest {
    pub(crate) fn from_raft(request: raft::TransferLeaderRequest<TypeConfig>) -> Self {
        Self {
            leader: from_raft_vote(request.from_leader()),
            to: NodeId::new(*request.to_node_id()),
            last: from_id(request.last_log_id().copied()),
        }
    }

    pub(crate) fn into_raft(self) -> raft::TransferLeaderRequest<TypeConfig> {
        let (leader, to) = (to_raft_vote(self.leader), self.to.get());
        raft::TransferLeaderRequest::new(leader, to, to_id(self.last))
    }
}

impl TransferResponse {
    pub(crate) fn from_raft(response: raft::TransferLeaderResponse<TypeConfig>) -> Self {
        match response {
            Ok(()) => Self::Accepted,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => Self::VoteChanged {
                expected: from_raft_vote(&expected),
                actual: from_raft_vote(&actual),
            },
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => Self::LogNotFlushed {
                expected: from_id(expected),
                actual: from_id(actual),
            },
        }
    }

    pub(crate) fn into_raft(self) -> raft::TransferLeaderResponse<TypeConfig> {
        match self {
            Self::Accepted => Ok(()),
            Self::VoteChanged { expected, actual } => Err(TransferLeaderError::VoteChanged {
                expected: to_raft_vote(expected),
                actual: to_raft_vote(actual),
            }),
            Self::LogNotFlushed { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
                expected: to_id(expected),
                actual: to_id(actual),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quipu_model::{LogId, NodeId, Offset, Term, Vote};
    use quipu_storage::{Control, ControlKind, LogEntry, Payload};

    use crate::{AppendRequest, AppendResponse, SnapshotRequest, TransferResponse, VoteRequest};

    const VOTE: Vote = Vote {
        term: Term::new(7),
        node: NodeId::new(2),
        committed: true,
    };

    fn trim(bytes: &'static [u8]) -> AppendRequest {
        let control = Control {
            kind: ControlKind::Trim,
            bytes: Bytes::from_static(bytes),
        };
        AppendRequest {
            leader: VOTE,
            previous: Some(LogId::new(6, 9)),
            committed: None,
            entries: vec![LogEntry {
                id: LogId::new(7, 10),
                payload: Payload::Control(control),
            }],
        }
    }

    #[test]
    fn append_request_round_trips() {
        let data = trim(&[0, 0, 0, 0, 0, 0, 1, 2]);
        let again = data.clone().into_raft().unwrap();
        let again = AppendRequest::from_raft(again).unwrap();
        assert_eq!(format!("{again:?}"), format!("{data:?}"));
    }

    #[test]
    fn unknown_entry_and_membership_formats_are_rejected() {
        let refused = trim(b"short").into_raft().unwrap_err();
        assert!(refused.to_string().contains("trim"), "{refused}");
        let data = SnapshotRequest {
            leader: VOTE,
            last: None,
            members_at: None,
            members: Bytes::from_static(&[9, 1, 2]),
            next_offset: Offset::ZERO,
            manifest: Bytes::new(),
            recollection: Bytes::new(),
        };
        assert!(data.into_raft().is_err());
    }

    #[test]
    fn a_transfer_overrides_only_the_lease_of_the_leader_before_it() {
        let overrides = |term, transfer| {
            let candidate = Vote {
                term: Term::new(term),
                node: NodeId::new(3),
                committed: false,
            };
            let request = VoteRequest {
                candidate,
                last: None,
                transfer,
            };
            request
                .into_raft(Some(VOTE))
                .leadership_transfer_from
                .is_some()
        };
        assert!(overrides(8, true));
        assert!(!overrides(8, false) && !overrides(7, true) && !overrides(9, true));
    }

    #[test]
    fn responses_round_trip() {
        let (low, high) = (LogId::new(1, 2), LogId::new(3, 4));
        for outcome in [
            AppendResponse::Matched(None),
            AppendResponse::Matched(Some(high)),
            AppendResponse::Conflict(low),
            AppendResponse::HigherVote(VOTE),
        ] {
            assert_eq!(AppendResponse::from_raft(outcome.into_raft()), outcome);
        }
        let other = Vote {
            committed: false,
            ..VOTE
        };
        for outcome in [
            TransferResponse::Accepted,
            TransferResponse::VoteChanged {
                expected: VOTE,
                actual: other,
            },
            TransferResponse::LogNotFlushed {
                expected: Some(high),
                actual: Some(low),
            },
        ] {
            assert_eq!(TransferResponse::from_raft(outcome.into_raft()), outcome);
        }
    }
}

//! Converts messages between replicas to and from the wire format.

use bytes::Bytes;
use quipu_model::{LogId, NodeId, Offset, PartitionId, PartitionKey, RecordBatch, TopicId, Vote};
use quipu_proto::peer::v1::{
    self, Accepted, AppendAnswer, Copied, CopyAnswer, EntryKind, Group, Held, LogNotFlushed,
    Matched, TransferAnswer, VoteAnswer, VoteChanged, answer, append_answer, copy_answer,
    request::Kind, transfer_answer,
};
use quipu_replication::{
    AppendRequest, AppendResponse, CopyRequest, CopyResponse, QuiesceRequest, QuiesceResponse,
    Request, Response, SnapshotRequest, SnapshotResponse, TransferRequest, TransferResponse,
    VoteRequest, VoteResponse,
};
use quipu_storage::{Control, ControlKind, LogEntry, Payload};

/// A one-line description of a missing or invalid field.
pub(super) type InvalidMessage = String;

fn required<T>(field: Option<T>, what: &str) -> Result<T, InvalidMessage> {
    field.ok_or_else(|| format!("a message without {what}"))
}

pub(super) fn to_group(key: PartitionKey) -> Group {
    Group {
        topic_id: Bytes::copy_from_slice(key.topic.as_bytes()),
        partition: key.partition.get(),
    }
}

pub(super) fn from_group(group: &Group) -> Result<PartitionKey, InvalidMessage> {
    let topic = <[u8; 16]>::try_from(&group.topic_id[..])
        .map_err(|_| format!("a topic id of {} bytes", group.topic_id.len()))?;
    Ok(PartitionKey {
        topic: TopicId::from_bytes(topic),
        partition: PartitionId::new(group.partition),
    })
}

fn to_id(id: LogId) -> v1::LogId {
    v1::LogId {
        term: id.term.get(),
        index: id.index.get(),
    }
}

fn from_id(id: v1::LogId) -> LogId {
    LogId::new(id.term, id.index)
}

fn to_vote(vote: Vote) -> v1::Vote {
    v1::Vote {
        term: vote.term.get(),
        node_id: vote.node.get(),
        committed: vote.committed,
    }
}

fn from_vote(vote: v1::Vote) -> Vote {
    Vote {
        term: quipu_model::Term::new(vote.term),
        node: NodeId::new(vote.node_id),
        committed: vote.committed,
    }
}

fn required_vote(vote: Option<v1::Vote>) -> Result<Vote, InvalidMessage> {
    required(vote, "a vote").map(from_vote)
}

pub(super) fn to_append(request: AppendRequest) -> v1::Append {
    v1::Append {
        leader: Some(to_vote(request.leader)),
        previous: request.previous.map(to_id),
        committed: request.committed.map(to_id),
        entries: request.entries.into_iter().map(to_entry).collect(),
    }
}

fn to_entry(entry: LogEntry) -> v1::Entry {
    let (kind, data) = match entry.payload {
        Payload::Batch(batch) | Payload::Stamped(batch) => (EntryKind::Batch, batch.into_bytes()),
        Payload::Control(control) => {
            let kind = match control.kind {
                ControlKind::Blank => EntryKind::Blank,
                ControlKind::Membership => EntryKind::Membership,
                ControlKind::Trim => EntryKind::Trim,
                ControlKind::Remote => EntryKind::Remote,
            };
            (kind, control.bytes)
        }
    };
    v1::Entry {
        term: entry.id.term.get(),
        index: entry.id.index.get(),
        kind: kind.into(),
        data,
    }
}

pub(super) fn from_append(append: v1::Append) -> Result<AppendRequest, InvalidMessage> {
    let entries = append.entries.into_iter().map(from_entry);
    Ok(AppendRequest {
        leader: required_vote(append.leader)?,
        previous: append.previous.map(from_id),
        committed: append.committed.map(from_id),
        entries: entries.collect::<Result<_, InvalidMessage>>()?,
    })
}

fn from_entry(entry: v1::Entry) -> Result<LogEntry, InvalidMessage> {
    let id = LogId::new(entry.term, entry.index);
    let control = |kind| {
        let bytes = entry.data.clone();
        Payload::Control(Control { kind, bytes })
    };
    let payload = match entry.kind() {
        EntryKind::Batch => {
            let batch = RecordBatch::from_bytes(entry.data)
                .map_err(|error| format!("the batch of entry {id} is invalid: {error}"))?;
            Payload::Stamped(batch)
        }
        EntryKind::Blank => control(ControlKind::Blank),
        EntryKind::Membership => control(ControlKind::Membership),
        EntryKind::Trim => control(ControlKind::Trim),
        EntryKind::Remote => control(ControlKind::Remote),
        EntryKind::Unspecified => {
            let kind = entry.kind;
            return Err(format!(
                "entry {id} is of kind {kind}, which this version does not know: upgrade this node"
            ));
        }
    };
    Ok(LogEntry { id, payload })
}

pub(super) fn to_append_answer(answer: AppendResponse) -> AppendAnswer {
    let outcome = match answer {
        AppendResponse::Matched(id) => append_answer::Outcome::Matched(Matched {
            log_id: id.map(to_id),
        }),
        AppendResponse::Conflict(id) => append_answer::Outcome::Conflict(to_id(id)),
        AppendResponse::HigherVote(vote) => append_answer::Outcome::HigherVote(to_vote(vote)),
    };
    AppendAnswer {
        outcome: Some(outcome),
    }
}

pub(super) fn from_append_answer(answer: AppendAnswer) -> Result<AppendResponse, InvalidMessage> {
    Ok(match required(answer.outcome, "an outcome")? {
        append_answer::Outcome::Matched(matched) => {
            AppendResponse::Matched(matched.log_id.map(from_id))
        }
        append_answer::Outcome::Conflict(id) => AppendResponse::Conflict(from_id(id)),
        append_answer::Outcome::HigherVote(vote) => AppendResponse::HigherVote(from_vote(vote)),
    })
}

pub(super) fn to_request(request: Request) -> Kind {
    match request {
        Request::Vote(request) => Kind::Vote(to_vote_request(request)),
        Request::PreVote(request) => Kind::PreVote(to_vote_request(request)),
        Request::Challenge(request) => Kind::Challenge(to_vote_request(request)),
        Request::Compare(request) => Kind::Compare(to_vote_request(request)),
        Request::InstallSnapshot(request) => Kind::Snapshot(to_snapshot(request)),
        Request::Transfer(request) => Kind::Transfer(to_transfer(request)),
        Request::Quiesce(request) => Kind::Quiesce(to_quiesce(request)),
        Request::Copy(request) => Kind::Copy(to_copy(request)),
        Request::FetchSnapshot => Kind::FetchSnapshot(v1::FetchSnapshot {}),
        Request::Abstain(until) => Kind::Abstain(v1::Abstain {
            until_index: until.get(),
        }),
    }
}

pub(super) fn from_request(kind: Option<Kind>) -> Result<Request, InvalidMessage> {
    Ok(match kind {
        Some(Kind::Vote(request)) => Request::Vote(from_vote_request(request)?),
        Some(Kind::PreVote(request)) => Request::PreVote(from_vote_request(request)?),
        Some(Kind::Challenge(request)) => Request::Challenge(from_vote_request(request)?),
        Some(Kind::Compare(request)) => Request::Compare(from_vote_request(request)?),
        Some(Kind::Snapshot(request)) => Request::InstallSnapshot(from_snapshot(request)?),
        Some(Kind::Transfer(request)) => Request::Transfer(from_transfer(request)?),
        Some(Kind::Quiesce(request)) => Request::Quiesce(from_quiesce(request)?),
        Some(Kind::Copy(request)) => Request::Copy(from_copy(request)),
        Some(Kind::FetchSnapshot(_)) => Request::FetchSnapshot,
        Some(Kind::Abstain(it)) => Request::Abstain(quipu_model::RaftIndex::new(it.until_index)),
        Some(Kind::Append(_) | Kind::End(_) | Kind::Cancel(_)) | None => {
            return Err("this node does not know this kind of request: upgrade it".to_owned());
        }
    })
}

pub(super) fn to_answer(response: Response) -> answer::Kind {
    match response {
        Response::Vote(answer) => answer::Kind::Vote(to_vote_answer(answer)),
        Response::Transfer(answer) => answer::Kind::Transfer(to_transfer_answer(answer)),
        Response::Quiesce(answer) => answer::Kind::Quiesce(to_quiesce_answer(answer)),
        Response::FetchSnapshot(answer) => answer::Kind::FetchSnapshot(to_snapshot(answer)),
        Response::Abstain => answer::Kind::Abstain(v1::Done {}),
        Response::Copy(answer) => answer::Kind::Copy(to_copy_answer(answer)),
        Response::InstallSnapshot(answer) => answer::Kind::Snapshot(to_vote(answer.vote)),
    }
}

/// Returns the response to a call with a single request, or the reason why the call failed.
pub(super) fn from_answer(kind: answer::Kind) -> Result<Response, String> {
    Ok(match kind {
        answer::Kind::Vote(answer) => Response::Vote(from_vote_answer(answer)?),
        answer::Kind::Transfer(answer) => Response::Transfer(from_transfer_answer(answer)?),
        answer::Kind::Quiesce(answer) => Response::Quiesce(from_quiesce_answer(answer)),
        answer::Kind::FetchSnapshot(answer) => Response::FetchSnapshot(from_snapshot(answer)?),
        answer::Kind::Copy(answer) => Response::Copy(from_copy_answer(answer)?),
        answer::Kind::Snapshot(vote) => Response::InstallSnapshot(SnapshotResponse {
            vote: from_vote(vote),
        }),
        answer::Kind::Abstain(_) => Response::Abstain,
        answer::Kind::Failed(reason) => return Err(reason),
        answer::Kind::Append(_) | answer::Kind::Done(_) => {
            return Err("the response does not match the request".to_owned());
        }
    })
}

fn to_vote_request(request: VoteRequest) -> v1::VoteRequest {
    v1::VoteRequest {
        candidate: Some(to_vote(request.candidate)),
        last: request.last.map(to_id),
        transfer: request.transfer,
    }
}

fn from_vote_request(request: v1::VoteRequest) -> Result<VoteRequest, InvalidMessage> {
    Ok(VoteRequest {
        candidate: required_vote(request.candidate)?,
        last: request.last.map(from_id),
        transfer: request.transfer,
    })
}

fn to_vote_answer(answer: VoteResponse) -> VoteAnswer {
    VoteAnswer {
        vote: Some(to_vote(answer.vote)),
        granted: answer.granted,
        last: answer.last.map(to_id),
    }
}

fn from_vote_answer(answer: VoteAnswer) -> Result<VoteResponse, InvalidMessage> {
    Ok(VoteResponse {
        vote: required_vote(answer.vote)?,
        granted: answer.granted,
        last: answer.last.map(from_id),
    })
}

fn to_snapshot(request: SnapshotRequest) -> v1::Snapshot {
    v1::Snapshot {
        leader: Some(to_vote(request.leader)),
        last: request.last.map(to_id),
        members_at: request.members_at.map(to_id),
        members: request.members,
        next_offset: request.next_offset.get(),
        manifest: request.manifest,
        recollection: request.recollection,
    }
}

fn from_snapshot(snapshot: v1::Snapshot) -> Result<SnapshotRequest, InvalidMessage> {
    Ok(SnapshotRequest {
        leader: required_vote(snapshot.leader)?,
        last: snapshot.last.map(from_id),
        members_at: snapshot.members_at.map(from_id),
        members: snapshot.members,
        next_offset: Offset::new(snapshot.next_offset),
        manifest: snapshot.manifest,
        recollection: snapshot.recollection,
    })
}

fn to_transfer(request: TransferRequest) -> v1::Transfer {
    v1::Transfer {
        leader: Some(to_vote(request.leader)),
        to_node_id: request.to.get(),
        last: request.last.map(to_id),
    }
}

fn from_transfer(transfer: v1::Transfer) -> Result<TransferRequest, InvalidMessage> {
    Ok(TransferRequest {
        leader: required_vote(transfer.leader)?,
        to: NodeId::new(transfer.to_node_id),
        last: transfer.last.map(from_id),
    })
}

fn to_quiesce(request: QuiesceRequest) -> v1::Quiesce {
    v1::Quiesce {
        leader: Some(to_vote(request.leader)),
        last: Some(to_id(request.last)),
    }
}

fn from_quiesce(quiesce: v1::Quiesce) -> Result<QuiesceRequest, InvalidMessage> {
    Ok(QuiesceRequest {
        leader: required_vote(quiesce.leader)?,
        last: required(quiesce.last, "a log id").map(from_id)?,
    })
}

fn to_quiesce_answer(answer: QuiesceResponse) -> v1::QuiesceAnswer {
    v1::QuiesceAnswer {
        agreed: answer == QuiesceResponse::Agreed,
    }
}

fn from_quiesce_answer(answer: v1::QuiesceAnswer) -> QuiesceResponse {
    match answer.agreed {
        true => QuiesceResponse::Agreed,
        false => QuiesceResponse::Refused,
    }
}

fn to_copy(request: CopyRequest) -> v1::Copy {
    v1::Copy {
        from_offset: request.from.get(),
        up_to_offset: request.up_to.get(),
        max_bytes: request.max_bytes,
        uncommitted: request.uncommitted,
        is_new: request.is_new,
    }
}

fn from_copy(copy: v1::Copy) -> CopyRequest {
    CopyRequest {
        from: Offset::new(copy.from_offset),
        up_to: Offset::new(copy.up_to_offset),
        max_bytes: copy.max_bytes,
        uncommitted: copy.uncommitted,
        is_new: copy.is_new,
    }
}

fn to_copy_answer(answer: CopyResponse) -> CopyAnswer {
    let outcome = match answer {
        CopyResponse::Batches { bytes, next_offset } => copy_answer::Outcome::Copied(Copied {
            next_offset: next_offset.get(),
            batches: bytes,
        }),
        CopyResponse::OutOfRange { start, end } => copy_answer::Outcome::Held(Held {
            start_offset: start.get(),
            end_offset: end.get(),
        }),
    };
    CopyAnswer {
        outcome: Some(outcome),
    }
}

fn from_copy_answer(answer: CopyAnswer) -> Result<CopyResponse, InvalidMessage> {
    Ok(match required(answer.outcome, "an outcome")? {
        copy_answer::Outcome::Copied(copied) => CopyResponse::Batches {
            bytes: copied.batches,
            next_offset: Offset::new(copied.next_offset),
        },
        copy_answer::Outcome::Held(held) => CopyResponse::OutOfRange {
            start: Offset::new(held.start_offset),
            end: Offset::new(held.end_offset),
        },
    })
}

fn to_transfer_answer(answer: TransferResponse) -> TransferAnswer {
    let outcome = match answer {
        TransferResponse::Accepted => transfer_answer::Outcome::Accepted(Accepted {}),
        TransferResponse::VoteChanged { expected, actual } => {
            transfer_answer::Outcome::VoteChanged(VoteChanged {
                expected: Some(to_vote(expected)),
                actual: Some(to_vote(actual)),
            })
        }
        TransferResponse::LogNotFlushed { expected, actual } => {
            transfer_answer::Outcome::LogNotFlushed(LogNotFlushed {
                expected: expected.map(to_id),
                actual: actual.map(to_id),
            })
        }
    };
    TransferAnswer {
        outcome: Some(outcome),
    }
}

fn from_transfer_answer(answer: TransferAnswer) -> Result<TransferResponse, InvalidMessage> {
    Ok(match required(answer.outcome, "an outcome")? {
        transfer_answer::Outcome::Accepted(Accepted {}) => TransferResponse::Accepted,
        transfer_answer::Outcome::VoteChanged(changed) => TransferResponse::VoteChanged {
            expected: required_vote(changed.expected)?,
            actual: required_vote(changed.actual)?,
        },
        transfer_answer::Outcome::LogNotFlushed(missing) => TransferResponse::LogNotFlushed {
            expected: missing.expected.map(from_id),
            actual: missing.actual.map(from_id),
        },
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quipu_model::{LogId, NodeId, Offset, Term, Vote};
    use quipu_replication::{
        AppendResponse, CopyRequest, CopyResponse, QuiesceRequest, QuiesceResponse,
        TransferRequest, TransferResponse, VoteRequest, VoteResponse,
    };

    const VOTE: Vote = Vote {
        term: Term::new(7),
        node: NodeId::new(2),
        committed: true,
    };
    const LAST: Option<LogId> = Some(LogId::new(6, 90));

    #[test]
    fn requests_round_trip() {
        let vote = VoteRequest {
            candidate: VOTE,
            last: LAST,
            transfer: true,
        };
        let wire = super::to_vote_request(vote);
        assert_eq!(super::from_vote_request(wire).unwrap(), vote);
        let transfer = TransferRequest {
            leader: VOTE,
            to: NodeId::new(3),
            last: LAST,
        };
        let wire = super::to_transfer(transfer);
        assert_eq!(super::from_transfer(wire).unwrap(), transfer);
        assert!(super::from_transfer(Default::default()).is_err());

        let copy = CopyRequest {
            from: Offset::new(3),
            up_to: Offset::new(900),
            max_bytes: 77,
            uncommitted: true,
            is_new: true,
        };
        assert_eq!(super::from_copy(super::to_copy(copy)), copy);

        let quiesce = QuiesceRequest {
            leader: transfer.leader,
            last: LogId::new(6, 90),
        };
        let wire = super::to_quiesce(quiesce);
        assert_eq!(super::from_quiesce(wire).unwrap(), quiesce);
        assert!(super::from_quiesce(Default::default()).is_err());
        for outcome in [QuiesceResponse::Agreed, QuiesceResponse::Refused] {
            let read = super::from_quiesce_answer(super::to_quiesce_answer(outcome));
            assert_eq!(read, outcome);
        }
    }

    #[test]
    fn answers_round_trip() {
        for copy in [
            CopyResponse::Batches {
                bytes: Bytes::from_static(b"batches"),
                next_offset: Offset::new(8),
            },
            CopyResponse::OutOfRange {
                start: Offset::new(1),
                end: Offset::new(8),
            },
        ] {
            let wire = super::to_copy_answer(copy.clone());
            assert_eq!(super::from_copy_answer(wire).unwrap(), copy);
        }
        assert!(super::from_copy_answer(Default::default()).is_err());

        let vote = VoteResponse {
            vote: VOTE,
            granted: true,
            last: LAST,
        };
        let wire = super::to_vote_answer(vote);
        assert_eq!(super::from_vote_answer(wire).unwrap(), vote);
        for outcome in [
            AppendResponse::Matched(None),
            AppendResponse::Matched(LAST),
            AppendResponse::Conflict(LogId::new(1, 2)),
            AppendResponse::HigherVote(VOTE),
        ] {
            let wire = super::to_append_answer(outcome);
            let read = super::from_append_answer(wire).unwrap();
            assert_eq!(read, outcome);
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
                expected: LAST,
                actual: None,
            },
        ] {
            let wire = super::to_transfer_answer(outcome);
            let read = super::from_transfer_answer(wire).unwrap();
            assert_eq!(read, outcome);
        }
    }
}

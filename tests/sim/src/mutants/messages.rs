//! Breaks the messages of Raft groups and the batches in them.

use std::{
    iter,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::{
    FutureExt, StreamExt,
    channel::mpsc,
    stream::{self, BoxStream},
};
use quipu_model::{
    ProducerEpoch, TimestampMs,
    batch::{RetainResult, split_batches},
};
use quipu_remote::Change;
use quipu_replication::{AppendRequest, AppendResponse, Partition};
use quipu_storage::{ControlKind, Payload};

use crate::transport::{AppendOutcomes, receive};

/// Acknowledges each request as soon as it arrives, after the response to the first one has
/// confirmed that the logs match.
pub(crate) fn answer_before_flush(
    partition: Partition,
    data: BoxStream<'static, AppendRequest>,
) -> AppendOutcomes {
    let (sender, receiver) = mpsc::unbounded();
    let (early, agreed) = (sender.clone(), Arc::new(AtomicBool::new(false)));
    let agree = Arc::clone(&agreed);
    // Send errors are ignored, because they mean that the receiver was dropped.
    let data = data.map(move |data| {
        if agreed.load(Ordering::Relaxed) {
            let last = data.entries.last().map(|entry| entry.id);
            let answer = AppendResponse::Matched(last.or(data.previous));
            let _ = early.unbounded_send(Ok(answer));
        }
        data
    });
    let mut answers = receive(partition, data.boxed());
    let forwarding = async move {
        if let Some(first) = answers.next().await {
            let agrees = matches!(first, Ok(AppendResponse::Matched(_)));
            agree.store(agrees, Ordering::Relaxed);
            let _ = sender.unbounded_send(first);
        }
        while let Some(answer) = answers.next().await {
            if !agree.load(Ordering::Relaxed) {
                let _ = sender.unbounded_send(answer);
            }
        }
    };
    // The task ends with the call. After a lost request, it would keep the replica awake forever.
    let (forwarding, owner) = forwarding.remote_handle();
    tokio::spawn(forwarding);
    let answers = receiver.inspect(move |_| {
        let _lives_with_the_answers = &owner;
    });
    answers.boxed()
}

/// Returns the requests of a call, and the time for which its answer counts if it is a heartbeat:
/// a single request without entries.
pub(crate) fn limit_heartbeat(
    requests: BoxStream<'static, AppendRequest>,
) -> (BoxStream<'static, AppendRequest>, Option<Duration>) {
    let mut rest = requests.fuse();
    let ready = iter::from_fn(|| rest.next().now_or_never().flatten());
    let first: Vec<AppendRequest> = ready.take(2).collect();
    let is_heartbeat = rest.is_done() && first.iter().all(|it| it.entries.is_empty());
    let limit = is_heartbeat.then_some(Duration::from_millis(200));
    (stream::iter(first).chain(rest).boxed(), limit)
}

/// Removes all records of the first key.
pub(crate) fn drop_key(bytes: &Bytes) -> Bytes {
    let mut left = BytesMut::new();
    for batch in split_batches(bytes.clone()).flatten() {
        let kept = batch.retain(|record| record.key.is_some_and(|key| key != [0; 8]));
        let batch = match kept {
            Ok(RetainResult::All(_)) => batch,
            Ok(RetainResult::Some(less, _)) => less,
            Ok(RetainResult::None) | Err(_) => continue,
        };
        left.extend_from_slice(batch.bytes());
    }
    left.freeze()
}

/// Replaces every conflict response by one that confirms a match.
pub(crate) fn claim_match(
    partition: Partition,
    data: BoxStream<'static, AppendRequest>,
) -> AppendOutcomes {
    let answers = receive(partition, data);
    let claim = |answer| match answer {
        Ok(AppendResponse::Conflict(at)) => Ok(AppendResponse::Matched(Some(at))),
        answer => answer,
    };
    answers.map(claim).boxed()
}

/// Removes the old voter set from joint configurations.
pub(crate) fn skip_joint_consensus(mut data: AppendRequest) -> AppendRequest {
    for entry in &mut data.entries {
        if let Payload::Control(control) = &mut entry.payload
            && control.kind == ControlKind::Membership
            && control.bytes[1] == 2
        {
            let before = 3 + 8 * usize::from(control.bytes[3]);
            let new = &control.bytes[1 + before..];
            control.bytes = [&[1, 1], new].concat().into();
        }
    }
    data
}

/// Replaces each batch by a different one with a valid checksum.
pub(crate) fn alter_batches(mut data: AppendRequest) -> AppendRequest {
    for entry in &mut data.entries {
        if let Payload::Stamped(batch) = &entry.payload {
            let header = batch.header();
            let epoch = ProducerEpoch::new(header.producer_epoch.get() + 1);
            let other = batch.with_producer(header.producer_id, epoch, header.base_sequence);
            entry.payload = Payload::Stamped(other);
        }
    }
    data
}

/// Changes the time from which objects count as retired.
pub(crate) fn alter_lists(mut data: AppendRequest) -> AppendRequest {
    for entry in &mut data.entries {
        if let Payload::Control(control) = &mut entry.payload
            && control.kind == ControlKind::Remote
            && let Ok(Change::Forget { now, before }) = Change::decode(&control.bytes)
            && now != TimestampMs::NONE
        {
            let now = TimestampMs::new(now.get() + 1);
            control.bytes = Change::Forget { now, before }.encode();
        }
    }
    data
}

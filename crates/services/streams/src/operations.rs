//! Performs the operations on the entries of a stream that this node leads.

use std::time::Duration;

use bytes::Bytes;
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Offset, PartitionId};
use quipu_node::{Payload, Produce};
use quipu_proto::{
    internal::v1::EntryId,
    peer::v1::{
        DescribeStream, ReadRange, StreamReply, StreamSummary, TrimStream, trim_stream::Threshold,
    },
};
use quipu_replication::Acks;

use crate::{
    cursor::Cursor,
    id::id_at,
    led::Led,
    ledger::{Kept, Trim},
    page::Room,
    streams::Streams,
};

/// Both are below the time limit of a call to another node.
const APPEND_TIMEOUT: Duration = Duration::from_secs(8);
const MAX_WAIT: Duration = Duration::from_secs(5);

pub(crate) fn counted(count: impl Into<u64>) -> StreamReply {
    StreamReply {
        count: count.into(),
        ..StreamReply::default()
    }
}

pub(crate) fn unknown_operation() -> BrokerError {
    let message = "the leader of the stream does not know this operation: upgrade all nodes";
    BrokerError::new(Reason::UpgradeRequired, message)
}

impl Streams {
    pub(crate) async fn append(&self, led: &Led, batch: Bytes) -> Result<StreamReply, BrokerError> {
        let request = Produce {
            topic: led.topic.name.as_str(),
            partition: PartitionId::new(0),
            acks: Acks::All,
            timeout: Some(APPEND_TIMEOUT),
            payload: Payload::Encoded(batch),
        };
        let appended = self
            .appender
            .prepare(request, &*self.admission)?
            .append()
            .await?;
        let offset = appended.base_offset.unwrap_or_default().get();
        let id = match appended.append_time {
            Some(time) => id_at(time.get() as u64, offset),
            None if appended.duplicate => led.last_id(offset + 1).await?,
            None => id_at(0, offset),
        };
        Ok(StreamReply {
            id: Some(id),
            ..StreamReply::default()
        })
    }
}

impl Led {
    pub(crate) async fn length(&self) -> Result<StreamReply, BrokerError> {
        let log = self.log.clone();
        self.answer(move |it, _, _| counted(it.extent().count(0, log.end())))
            .await
    }

    pub(crate) async fn range(&self, range: ReadRange) -> Result<StreamReply, BrokerError> {
        let extent = self.answer(|it, _, _| it.extent()).await?;
        let (log, mut room, mut cursor) = (&self.log, Room::of(range.page), Cursor::default());
        let end = log.end();
        let first = log
            .offset_from(range.first.unwrap_or_default(), end)
            .await?;
        let last = log
            .offset_after(range.last.unwrap_or_default(), end)
            .await?;
        cursor.seek(first);
        let entries = match range.is_reversed {
            true => {
                cursor
                    .reversed_page((log, &extent), first..last, &mut room)
                    .await?
            }
            false => cursor.page((log, &extent), last, &mut room, None).await?,
        };
        Ok(StreamReply {
            entries,
            end,
            is_full: room.is_full(),
            ..StreamReply::default()
        })
    }

    pub(crate) async fn trim(&self, trim: TrimStream) -> Result<StreamReply, BrokerError> {
        let end = trim.end.unwrap_or(u64::MAX).min(self.log.end());
        let kept = match trim.threshold.ok_or_else(unknown_operation)? {
            Threshold::MaxLength(count) => Kept::Last(count),
            Threshold::MinId(id) => Kept::From(self.log.offset_from(id, end).await?),
        };
        let limit = if trim.limit == 0 {
            u64::MAX
        } else {
            trim.limit
        };
        let trim = Trim {
            kept,
            is_approximate: trim.is_approximate,
            end,
            limit,
        };
        if self.check_space().is_ok() {
            return self
                .answer(move |it, _, effects| it.trim(trim, effects))
                .await
                .map(counted);
        }
        // The log takes a trim even on a full disk, and the ledger follows its start.
        let (start, removed) = self.answer(move |it, _, _| it.plan_trim(trim)).await?;
        self.log.partition.delete_before(Offset::new(start)).await?;
        Ok(counted(removed))
    }

    pub(crate) async fn delete(&self, mut ids: Vec<EntryId>) -> Result<StreamReply, BrokerError> {
        self.check_space()?;
        ids.sort_unstable();
        ids.dedup();
        let mut logged = Vec::new();
        for id in ids {
            if id.sequence <= self.log.end() && self.log.has(id).await? {
                logged.push(id);
            }
            tokio::task::consume_budget().await;
        }
        self.answer(|it, _, effects| it.delete(logged, effects))
            .await?
            .map(counted)
    }

    pub(crate) async fn describe(
        &self,
        wanted: DescribeStream,
    ) -> Result<StreamReply, BrokerError> {
        let end = self.log.end();
        let last_id = Some(self.last_id(end).await?);
        let describing = self.answer(move |it, now_ms, _| StreamReply {
            stream: Some(StreamSummary {
                last_id,
                max_deleted: it.head().max_deleted,
                groups: it.group_count(),
            }),
            groups: match wanted.with_groups {
                true => it.describe_groups(end, wanted.pending),
                false => Vec::new(),
            },
            end,
            now_ms,
            ..counted(it.extent().count(0, end))
        });
        describing.await
    }

    /// Waits a limited time until the stream ends after the offset that `next` returns.
    pub(crate) async fn wait<F: Future<Output = Result<u64, BrokerError>>>(
        &self,
        next: impl Fn() -> F,
    ) -> Result<StreamReply, BrokerError> {
        let mut changes = self.state.ledger.changes.subscribe();
        let mut written = self.log.partition.high_watermark();
        let waiting = async {
            while next().await? >= self.log.end() {
                self.state.ledger.handle.while_active(|| ())?;
                tokio::select! {
                    Ok(()) = written.changed() => {}
                    _ = changes.changed() => {}
                }
            }
            Ok(counted(true))
        };
        tokio::time::timeout(MAX_WAIT, waiting)
            .await
            .unwrap_or_else(|_| Ok(counted(false)))
    }
}

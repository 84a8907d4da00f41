//! A dead-letter topic of SQS is also a queue. A letter that either side has handled must be gone
//! for both.

use std::ops::Range;

use quipu_proto::v1::{ListFinishedRequest, MessageRange, RemoveMessagesRequest};

use crate::{
    Client, QueueName, Result,
    rpc::queue::{LIST_FINISHED, REMOVE_MESSAGES},
};

const MAX_RANGES: usize = 1000;

/// A partition of an SQS queue.
pub(super) struct SqsPartition {
    client: Client,
    queue: QueueName,
    partition: u32,
    /// The letters that SQS clients have deleted, purged or moved.
    pub(super) finished: Vec<MessageRange>,
}

impl SqsPartition {
    /// Returns `None` if the topic is no SQS queue.
    pub(super) async fn find(client: &Client, topic: &str, partition: u32) -> Result<Option<Self>> {
        let mut owners = client.operations().topic_owners().await?.into_iter();
        if !owners.any(|it| it.topic == topic && it.role == "sqs-queue" && it.state == "live") {
            return Ok(None);
        }
        let queue = QueueName {
            topic: topic.to_owned(),
            group: topic.to_owned(),
        };
        let request = ListFinishedRequest {
            queue: Some(queue.clone()),
            partition,
        };
        let (cluster, call) = (client.cluster(), LIST_FINISHED.with(&request));
        let finished = cluster.call_where_known(&call).await?.ranges;
        Ok(Some(Self {
            client: client.clone(),
            queue,
            partition,
            finished,
        }))
    }

    /// Removes ascending ranges of letters. Without any, it only checks the right to do so.
    pub(super) async fn remove(&self, spans: &[Range<u64>]) -> Result<()> {
        let ranges = spans.iter().map(|it| MessageRange {
            first_offset: it.start,
            end_offset: it.end,
        });
        let mut ranges = Vec::from_iter(ranges).into_iter();
        loop {
            let request = RemoveMessagesRequest {
                queue: Some(self.queue.clone()),
                partition: self.partition,
                ranges: ranges.by_ref().take(MAX_RANGES).collect(),
            };
            let (cluster, call) = (self.client.cluster(), REMOVE_MESSAGES.with(&request));
            cluster.call_where_known(&call).await?;
            if request.ranges.len() < MAX_RANGES {
                return Ok(());
            }
        }
    }
}

/// Adds a range to an ascending list. Joins it with the last one if they touch or overlap.
pub(super) fn push_span(spans: &mut Vec<Range<u64>>, span: Range<u64>) {
    match spans.last_mut() {
        Some(last) if last.end >= span.start => last.end = span.end,
        _ => spans.push(span),
    }
}

//! Copies one message of a move task. Its new queue skips a second copy.

use quipu_broker::{
    Reason,
    api::{Letter, QueueMessage, QueueName},
};
use quipu_model::{Offset, PartitionId, TimestampMs, batch::Record, headers};

use crate::{
    error::{Result, invalid},
    queue::{Caller, Queue},
};

/// Refuses a queue that would deliver a second copy from its topic. It cannot tell that from a
/// message that a consumer of another protocol has sent again with all its headers.
pub(crate) fn check_destination(caller: &Caller, queue: &QueueName) -> Result<()> {
    let config = caller.session.share_groups().group_config(&queue.group);
    match config.is_sqs_queue {
        true => Ok(()),
        false => Err(invalid(format!(
            "queue {} is missing or was not created through SQS, so a move could double messages in it: name a queue of CreateQueue in DestinationArn, or use quipu dlq redrive",
            queue.group
        ))),
    }
}

/// Stores the copy of a message in `destination`, or else in the queue from which it came.
pub(super) async fn copy(
    caller: &Caller,
    source: &Queue,
    destination: Option<&str>,
    message: &QueueMessage,
    runs: &str,
) -> Result<()> {
    let QueueMessage {
        record, receipt, ..
    } = message;
    let text = |name| headers::text(&record.headers, name);
    let position = format!("{}/{}/{}", source.name(), receipt.partition, receipt.offset);
    if text(headers::VALUE_OMITTED).is_some() {
        return Err(invalid(format!(
            "dead letter {position} has no value: use quipu dlq"
        )));
    }
    let (topic, group) = match destination {
        Some(queue) => (queue, queue),
        None => text(headers::ORIGIN_TOPIC)
            .zip(text(headers::GROUP))
            .ok_or_else(|| {
                invalid(format!(
                    "message {position} is not a dead letter: set DestinationArn"
                ))
            })?,
    };
    // A position can be used again, by a later queue with this name or by a redriven message.
    let original = format!("{} {};{runs}", source.topic.id, record.timestamp.get());
    let marks = [
        headers::new(headers::MOVED, original),
        headers::new(headers::REDRIVEN, position),
        headers::new(headers::REDRIVEN_TO, topic.to_owned()),
        headers::new(headers::REDRIVEN_FOR, group.to_owned()),
    ];
    let mut copy = Record {
        timestamp: caller.session.now(),
        ..record.clone()
    };
    copy.headers.retain(|it| {
        !headers::is_failure_metadata(it.key_str()) && marks.iter().all(|mark| mark.key != it.key)
    });
    let [moved, redriven, for_queues @ ..] = marks;
    copy.headers.extend([moved, redriven]);
    let is_origin = text(headers::ORIGIN_TOPIC).zip(text(headers::GROUP)) == Some((topic, group));
    if is_origin && redrive(caller, (topic, group), record, &copy).await? {
        return Ok(());
    }
    check_destination(caller, &QueueName::new(topic, group)?)?;
    copy.headers.extend(for_queues);
    for stored in caller.session.queues().send(topic, &[copy]).await? {
        stored?;
    }
    Ok(())
}

/// Returns a dead letter to its queue without a write to the topic, which others can read. Returns
/// `false` if the copy must be sent as a new message.
async fn redrive(
    caller: &Caller,
    (topic, group): (&str, &str),
    letter: &Record,
    copy: &Record,
) -> Result<bool> {
    let given = &letter.headers;
    let (Some(partition), Some(offset), Some(timestamp)) = (
        headers::parse(given, headers::ORIGIN_PARTITION).map(PartitionId::new),
        headers::parse(given, headers::ORIGIN_OFFSET).map(Offset::new),
        headers::parse(given, headers::ORIGIN_TIMESTAMP).map(TimestampMs::new),
    ) else {
        return Ok(false);
    };
    let letters = [Letter {
        record: Record {
            offset,
            ..copy.clone()
        },
        origin_timestamp: timestamp,
    }];
    let queue = QueueName::new(topic, group)?;
    match caller
        .session
        .queues()
        .redrive(&queue, partition, &letters)
        .await
    {
        Ok(accepted) if accepted == [true] => Ok(true),
        // The queue was created again, and its topic has never had the message.
        Ok(_) if topic == group => Ok(false),
        Err(error) if error.reason == Reason::UnknownPartition && topic == group => Ok(false),
        Ok(_) => Err(invalid(format!(
            "queue {group} has another message at offset {offset} of {topic}: set DestinationArn"
        ))),
        Err(error) if error.reason == Reason::UpgradeRequired => Ok(false),
        Err(error) => Err(error.into()),
    }
}

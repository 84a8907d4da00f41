use std::time::Duration;

use anyhow::Result;
use quipu_client::{Client, NewMessage, Queue, QueueConfig, ReceiverConfig, Record, Scheduler};

/// Sends reminders for several times. Returns those that are due within seconds.
pub async fn run(client: &Client) -> Result<Vec<String>> {
    let queue = Queue::new(client, "reminders");
    queue.create(QueueConfig::default()).await?;
    let (second, week) = (Duration::from_secs(1), Duration::from_secs(7 * 86_400));

    // These records are in the topic at once, but queues hold them back.
    queue.send(NewMessage::new("next week").delay(week)).await?;
    queue.send(NewMessage::new("delayed").delay(second)).await?;

    // These records reach the topic only when they are due.
    let scheduler = Scheduler::new(client);
    let once = Record::new("reminders").value("scheduled");
    scheduler.send_after(once, 2 * second).await?;
    let leap_day = Record::new("reminders").value("leap day");
    scheduler
        .send_periodically(leap_day, "leap-day", "0 9 29 2 *")
        .await?;

    let mut receiver = queue.receiver(ReceiverConfig::default()).await?;
    let mut reminders = Vec::new();
    for _ in 0..2 {
        let message = receiver.recv().await?;
        let value = message.record.value.as_deref().unwrap_or_default();
        reminders.push(String::from_utf8(value.to_vec())?);
        message.accept().await?;
    }
    receiver.close().await?;
    Ok(reminders)
}

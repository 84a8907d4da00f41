use anyhow::Result;
use quipu_client::{Client, NewMessage, Queue, QueueConfig, ReceiverConfig};

/// Sends three mails. Returns them in the order of their delivery.
pub async fn run(client: &Client) -> Result<Vec<String>> {
    let queue = Queue::new(client, "mails");
    queue.create(QueueConfig::default()).await?;
    for (mail, priority) in [("newsletter", 0), ("receipt", 5), ("password reset", 9)] {
        queue.send(NewMessage::new(mail).priority(priority)).await?;
    }

    // An urgent message cannot overtake those that the receiver already holds.
    let config = ReceiverConfig {
        prefetch: 1,
        ..ReceiverConfig::default()
    };
    let mut receiver = queue.receiver(config).await?;
    let mut mails = Vec::new();
    for _ in 0..3 {
        let message = receiver.recv().await?;
        let value = message.record.value.as_deref().unwrap_or_default();
        mails.push(String::from_utf8(value.to_vec())?);
        message.accept().await?;
    }
    receiver.close().await?;
    Ok(mails)
}

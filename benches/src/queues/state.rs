//! Measures the cost of messages that stay locked.

use anyhow::{Result, ensure};

use super::{Settings, consumers::Pool, queue::Queue};
use crate::report::{Report, count, percent};

/// Measures a queue in which one message stays locked while ten million later ones are accepted.
pub(super) async fn unsettled(settings: &Settings, report: &mut Report) -> Result<()> {
    let mut queue = Queue::start(settings, &[]).await?;
    let messages = settings.amount(2_000_000);
    queue.send_plain(messages).await?;
    let reference = Pool::BULK.drain(&queue, messages).await?;

    queue = Queue::start(settings, &[]).await?;
    let messages = settings.amount(10_000_000);
    queue.send_plain(messages + 1).await?;
    let before = queue.resident_mb()?;
    let (holder, mut held) = queue.join("holder").await?;
    holder.grant(1)?;
    held.next().await?;
    let rate = Pool::BULK.drain(&queue, messages).await?;
    require_locked(&mut queue, 1).await?;
    report.row(
        format!(
            "one message never settled, {} accepted behind it",
            count(messages as f64)
        ),
        format!("{} msg/s; {}", count(rate), queue.memory(before)?),
        format!("without that message: {} msg/s", count(reference)),
        format!("{} (goal 100 %, 2 MB)", percent(rate / reference)),
    );
    Ok(())
}

/// Measures the memory of a million locked messages. The broker stores adjacent messages as one
/// range, so the second case accepts every other message.
pub(super) async fn locked(settings: &Settings, report: &mut Report) -> Result<()> {
    let locked = settings.amount(1_000_000);
    for (layout, stride) in [("adjacent", 1), ("none adjacent", 2)] {
        let config = [("share.partition.max.record.locks", "1000000")];
        let mut queue = Queue::start(settings, &config).await?;
        let mut remaining = locked * stride;
        queue.send_plain(remaining).await?;
        let before = queue.resident_mb()?;
        let (mut member, mut deliveries) = queue.join("holder").await?;
        member.grant(1000)?;
        while remaining > 0 {
            let mut receipts = deliveries.next().await?;
            remaining -= receipts.len() as u64;
            member.grant(receipts.len())?;
            receipts.retain(|receipt| !(receipt.offset + 1).is_multiple_of(stride));
            if !receipts.is_empty() {
                member.accept(&receipts).await?;
            }
        }
        require_locked(&mut queue, locked).await?;
        report.row(
            format!("{} locked messages, {layout}", count(locked as f64)),
            queue.memory(before)?,
            "",
            "goal 100 MB",
        );
    }
    Ok(())
}

async fn require_locked(queue: &mut Queue, locked: u64) -> Result<()> {
    let length = queue.length().await?;
    ensure!(
        (length.locked, length.waiting) == (locked, 0),
        "the queue should have only {locked} locked messages, but has {length:?}"
    );
    Ok(())
}

//! Measures delivery times in a queue that holds ten million delayed messages.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use tokio::time::{Instant, sleep};

use super::{
    Settings,
    consumers::Pool,
    queue::{Message, Queue, STALL_TIMEOUT, now_ms, scatter},
};
use crate::report::{Report, count};

const DAY_MS: u64 = 86_400_000;
/// The time for sending and scanning messages before the first one is due.
const LEAD_MS: u64 = 2000;

pub(super) async fn run(settings: &Settings, report: &mut Report) -> Result<()> {
    let backlog = settings.amount(10_000_000);
    let mut queue = Queue::start(settings, &[]).await?;
    let tomorrow = now_ms() + DAY_MS;
    queue
        .send(backlog, |number| {
            due_at(tomorrow + scatter(number) % (29 * DAY_MS))
        })
        .await?;
    let (before, start) = (queue.resident_mb()?, Instant::now());
    scan(&mut queue, backlog).await?;
    let seconds = start.elapsed().as_secs_f64();
    report.row(
        format!(
            "{} messages delayed for 1 to 30 days",
            count(backlog as f64)
        ),
        format!("{}; scanned in {seconds:.1} s", queue.memory(before)?),
        "",
        "goal 32 MB",
    );

    let late = lateness(&mut queue, backlog, settings.amount(3000)).await?;
    let [p50, p99] = [0.5, 0.99].map(|it| late.value_at_quantile(it));
    report.row(
        "… lateness of 1,000 more per second, p50 / p99",
        format!("{p50} / {p99} ms; none early"),
        "",
        "goal 100 ms at p99",
    );

    let (burst, due) = (settings.amount(100_000), now_ms() + LEAD_MS);
    queue.send(burst, |_| due_at(due)).await?;
    scan(&mut queue, backlog + burst).await?;
    sleep(Duration::from_millis(due.saturating_sub(now_ms()))).await;
    let rate = Pool::BULK.drain(&queue, burst).await?;
    report.row(
        format!("… {} more that are due at once", count(burst as f64)),
        format!("{} msg/s", count(rate)),
        "",
        "goal 20 k",
    );
    Ok(())
}

fn due_at(due_ms: u64) -> Message {
    Message {
        key: None,
        due_ms: Some(due_ms),
    }
}

/// Makes the broker scan records until it has found this number of delayed messages.
async fn scan(queue: &mut Queue, wanted: u64) -> Result<()> {
    let (mut found, mut progressed) = (0, Instant::now());
    while found < wanted {
        let delayed = queue.length().await?.delayed;
        if delayed > found {
            (found, progressed) = (delayed, Instant::now());
        }
        ensure!(
            progressed.elapsed() < STALL_TIMEOUT,
            "the broker has found only {found} of {wanted} delayed messages"
        );
    }
    Ok(())
}

/// Sends messages of which one is due in each millisecond. Returns their lateness in milliseconds.
async fn lateness(queue: &mut Queue, first_offset: u64, messages: u64) -> Result<Histogram<u64>> {
    let (mut member, mut deliveries) = queue.join("timer").await?;
    member.grant(messages as usize)?;
    let first_due = now_ms() + LEAD_MS;
    queue
        .send(messages, |number| due_at(first_due + number))
        .await?;
    let (mut times, mut receipts) = (Histogram::new(3)?, Vec::new());
    while times.len() < messages {
        for receipt in deliveries.next().await? {
            let number = receipt.offset.checked_sub(first_offset);
            let late = number.and_then(|number| now_ms().checked_sub(first_due + number));
            let early = || format!("offset {} was delivered too early", receipt.offset);
            times.record(late.with_context(early)?)?;
            receipts.push(receipt);
        }
    }
    member.accept(&receipts).await?;
    Ok(times)
}

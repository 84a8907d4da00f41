//! Measures the rate and the latency of single messages.

use std::time::Duration;

use anyhow::Result;
use hdrhistogram::Histogram;
use tokio::time::Instant;

use super::{
    Settings,
    consumers::{Pool, Settling, drain_separately},
    queue::{Message, Queue, scatter},
};
use crate::report::{Report, count};

/// Measures 256 consumers that accept single messages, with a stream each and with a shared stream.
pub(super) async fn one_by_one(settings: &Settings, report: &mut Report) -> Result<()> {
    let messages = settings.amount(200_000);
    let mut queue = Queue::start(settings, &[]).await?;
    queue.send_plain(messages).await?;
    let separate = drain_separately(&queue, 256, messages, Settling::ByCall)
        .await?
        .rate;

    queue = Queue::start(settings, &[]).await?;
    queue.send_plain(messages).await?;
    let in_stream = drain_separately(&queue, 256, messages, Settling::InStream)
        .await?
        .rate;

    queue = Queue::start(settings, &[]).await?;
    queue.send_plain(messages).await?;
    let pool = Pool {
        workers: 256,
        work: Duration::ZERO,
        prefetch: 256,
    };
    let shared = pool.drain(&queue, messages).await?;
    for (how, rate) in [
        ("a stream each, one Settle call per message", separate),
        (
            "a stream each, each message settled in the stream",
            in_stream,
        ),
        (
            "one stream with prefetch 256, coalesced Settle calls",
            shared,
        ),
    ] {
        report.row(
            format!("256 consumers, {how}"),
            format!("{} msg/s", count(rate)),
            "",
            "goal 20 k",
        );
    }
    Ok(())
}

/// Measures a queue with 1,000 members.
pub(super) async fn members(settings: &Settings, report: &mut Report) -> Result<()> {
    let messages = settings.amount(100_000);
    let mut queue = Queue::start(settings, &[]).await?;
    queue.send_plain(messages).await?;
    let drained = drain_separately(&queue, 1000, messages, Settling::ByCall).await?;
    report.row(
        "1,000 members, a stream each, one Settle call per message",
        format!(
            "{} msg/s; {} members received messages",
            count(drained.rate),
            drained.active
        ),
        "",
        "goal 1,000 members",
    );
    Ok(())
}

/// Measures slow workers on a queue that is ordered by key.
pub(super) async fn keys(settings: &Settings, report: &mut Report) -> Result<()> {
    let messages = settings.amount(50_000);
    let mut queue = Queue::start(settings, &[("quipu.share.order", "key")]).await?;
    let keyed = |number| Message {
        key: Some(scatter(number) % 10_000),
        due_ms: None,
    };
    queue.send(messages, keyed).await?;
    let pool = Pool {
        workers: 100,
        work: Duration::from_millis(10),
        prefetch: 200,
    };
    let rate = pool.drain(&queue, messages).await?;
    let limit = pool.limit(settings.amount(10_000)).await;
    report.row(
        "order by key, 10,000 keys, 100 workers of 10 ms",
        format!("{rate:.0} msg/s"),
        format!("the workers without a broker: {limit:.0} msg/s"),
        "goal 9,000",
    );
    Ok(())
}

/// Measures the times from sending a message to its delivery and to its confirmed acceptance.
pub(super) async fn latency(settings: &Settings, report: &mut Report) -> Result<()> {
    let rounds = settings.amount(2000);
    let mut queue = Queue::start(settings, &[]).await?;
    let (mut member, mut deliveries) = queue.join("member").await?;
    member.grant(rounds as usize)?;
    let mut delivered = Histogram::<u64>::new(3)?;
    let mut accepted = delivered.clone();
    for _ in 0..rounds {
        let start = Instant::now();
        tokio::try_join!(queue.send_plain(1), async {
            let receipts = deliveries.next().await?;
            delivered.record(start.elapsed().as_micros() as u64)?;
            member.accept(&receipts).await
        })?;
        accepted.record(start.elapsed().as_micros() as u64)?;
    }
    for (end, times, goal) in [
        ("delivered", delivered, ""),
        ("accepted", accepted, "goal 2 / 6 ms"),
    ] {
        let [p50, p99] = [0.5, 0.99].map(|it| times.value_at_quantile(it) as f64 / 1e3);
        report.row(
            format!("produced → {end}, one at a time, p50 / p99"),
            format!("{p50:.2} / {p99:.2} ms"),
            "",
            goal,
        );
    }
    Ok(())
}

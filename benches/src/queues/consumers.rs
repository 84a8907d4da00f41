//! Two ways to drain a queue. Both count a message when the broker has confirmed its acceptance.

use std::{cell::Cell, time::Duration};

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream, stream::FuturesUnordered};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::queue::{Deliveries, Member, Queue};

/// The number of separate consumers that share a connection.
const STREAMS_PER_CONNECTION: usize = 64;
/// Separate consumers stop after this time, even if the queue is not empty.
const MAX_DURATION: Duration = Duration::from_secs(8);

/// How a consumer accepts a message.
#[derive(Clone, Copy)]
pub(super) enum Settling {
    /// With a Settle call, after which it grants credit.
    ByCall,
    /// In its stream, together with the credit.
    InStream,
}

/// The result of [`drain_separately`].
pub(super) struct Drained {
    /// Messages per second.
    pub(super) rate: f64,
    /// The number of consumers that have accepted a message.
    pub(super) active: usize,
}

/// Accepts up to `count` messages with consumers that have a stream each. A consumer requests one
/// message, accepts it, and then receives the next one.
pub(super) async fn drain_separately(
    queue: &Queue,
    consumers: usize,
    count: u64,
    settling: Settling,
) -> Result<Drained> {
    let mut members = Vec::new();
    while members.len() < consumers {
        let client = queue.connect().await?;
        for number in (members.len()..consumers).take(STREAMS_PER_CONNECTION) {
            members.push(Member::join(client.clone(), format!("member-{number}")).await?);
        }
    }
    let (accepted, active, start) = (Cell::new(0), Cell::new(0), Instant::now());
    let consume = async |(mut member, mut deliveries): (Member, Deliveries)| {
        let (mut is_first, mut receipts) = (true, Vec::new());
        member.grant(1)?;
        while accepted.get() < count && start.elapsed() < MAX_DURATION {
            if receipts.is_empty() {
                receipts = deliveries.next().await?;
            }
            receipts = match settling {
                Settling::InStream => {
                    member
                        .accept_and_continue(&receipts, &mut deliveries)
                        .await?
                }
                Settling::ByCall => {
                    member.accept(&receipts).await?;
                    member.grant(1)?;
                    Vec::new()
                }
            };
            accepted.update(|accepted| accepted + 1);
            active.update(|active| active + usize::from(is_first));
            is_first = false;
        }
        anyhow::Ok(())
    };
    let mut running: FuturesUnordered<_> = members.into_iter().map(consume).collect();
    running.next().await.context("there are no consumers")??;
    Ok(Drained {
        rate: accepted.get() as f64 / start.elapsed().as_secs_f64(),
        active: active.get(),
    })
}

/// Workers that share one stream. One Settle call at a time accepts all processed messages.
pub(super) struct Pool {
    pub(super) workers: usize,
    /// The mean time that a worker sleeps for each message.
    pub(super) work: Duration,
    /// The maximum number of locked messages, up to 10,000.
    pub(super) prefetch: usize,
}

impl Pool {
    /// A pool that drains a queue as fast as possible.
    pub(super) const BULK: Self = Self {
        workers: 1,
        work: Duration::ZERO,
        prefetch: 10_000,
    };

    /// Accepts `count` messages. Returns the messages per second.
    pub(super) async fn drain(&self, queue: &Queue, count: u64) -> Result<f64> {
        let (mut member, deliveries) = queue.join("pool").await?;
        let (sender, mut processed) = mpsc::unbounded_channel();
        let responses = stream::try_unfold(deliveries, async |mut deliveries| {
            let receipts = stream::iter(deliveries.next().await?).map(anyhow::Ok);
            anyhow::Ok(Some((receipts, deliveries)))
        });
        let receipts = responses.try_flatten().take(count as usize);
        let overslept = Cell::default();
        let working = receipts.try_for_each_concurrent(self.workers, async |receipt| {
            if !self.work.is_zero() {
                self.process(&overslept).await;
            }
            Ok(sender.send(receipt)?)
        });
        let start = Instant::now();
        let settling = async {
            let (mut remaining, mut credit) = (count as usize, self.prefetch);
            while remaining > 0 {
                // The stream closes after the last message. `working` reports an earlier end.
                let _ = member.grant(credit);
                let mut receipts = Vec::new();
                credit = processed.recv_many(&mut receipts, self.prefetch).await;
                member.accept(&receipts).await?;
                remaining -= credit;
            }
            anyhow::Ok(())
        };
        tokio::try_join!(working, settling)?;
        Ok(count as f64 / start.elapsed().as_secs_f64())
    }

    /// Simulates the work for one message. Timers fire about a millisecond late, so later sleeps
    /// are shorter by that time.
    async fn process(&self, overslept: &Cell<Duration>) {
        let correction = overslept.get().min(self.work / 4);
        overslept.update(|total| total - correction);
        let end = Instant::now() + self.work - correction;
        sleep_until(end).await;
        overslept.update(|total| total + end.elapsed());
    }

    /// Returns the messages per second without a broker.
    pub(super) async fn limit(&self, count: u64) -> f64 {
        let (start, overslept) = (Instant::now(), Cell::default());
        stream::iter(0..count)
            .for_each_concurrent(self.workers, |_| self.process(&overslept))
            .await;
        count as f64 / start.elapsed().as_secs_f64()
    }
}

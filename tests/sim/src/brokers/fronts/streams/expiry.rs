//! Streams that expire. Each has a key of its own, so that a late request harms no other.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use tokio::time::{Instant, sleep_until};

use super::{Work, commands};
use crate::{
    brokers::{
        client::{Client, Result},
        fronts::insist,
    },
    invariants::{Check, violated},
    trace::note,
};

/// It covers the rounding of times.
const MARGIN: Duration = Duration::from_millis(20);
const OLD: usize = 1;
const NEW: usize = 2;

impl Work {
    pub(super) async fn expire(self, mut client: Client) {
        let mut round = 0;
        while !self.ending.has_begun() {
            round += 1;
            client.pause(100..3000).await;
            let key = &format!("{}-{round}", self.key);
            // A request without a reply can take effect at any time, so it excuses the round.
            let checked = expire_once(&mut client, key).await;
            note!(client.cluster.trace, "expiry of {key}: {checked:?}");
            client.cluster.invariants.note(checked.unwrap_or(Ok(())));
            insist(&mut client, "DEL", |it| commands::delete_stream(it, key)).await;
        }
    }
}

/// Near the time of a stream, postpones its expiry or adds an entry.
async fn expire_once(client: &mut Client, key: &str) -> Result<Check> {
    let has_true_clocks = !client.cluster.steps_clocks.load(Relaxed);
    let (node, ttl_ms) = (client.any_node(), client.rng.within(200..6000));
    client.on(node, |it| commands::add(it, key, &[OLD])).await?;
    let (node, ttl, asked_at) = (
        client.any_node(),
        Duration::from_millis(ttl_ms),
        Instant::now(),
    );
    let expiring = client.on(node, |it| commands::expire(it, key, Some(ttl_ms)));
    expiring.await?;
    let (earliest, latest) = (asked_at + ttl - MARGIN, Instant::now() + ttl + MARGIN);
    let (node, postpones) = (client.any_node(), client.rng.per_mille(500));
    let expected: &[usize] = if postpones {
        sleep_until(earliest - Duration::from_millis(100)).await;
        client.pause(0..200).await;
        match client
            .on(node, |it| commands::expire(it, key, None))
            .await?
        {
            true => &[OLD],
            false if has_true_clocks && Instant::now() < earliest => {
                return Ok(violated("kept", format!("{key} expires early")));
            }
            false => &[],
        }
    } else {
        sleep_until(latest).await;
        client.on(node, |it| commands::add(it, key, &[NEW])).await?;
        &[NEW]
    };
    sleep_until(latest).await;
    client.pause(0..3000).await;
    let range = |session| commands::range_if_any(session, key, (0, 0));
    let stored = Vec::from_iter(
        insist(client, key, range)
            .await
            .1
            .into_iter()
            .map(|it| it.1),
    );
    let invariant = match expected.iter().all(|it| stored.contains(it)) {
        _ if stored == expected || !has_true_clocks && expected != [OLD] => return Ok(Ok(())),
        true => "removed",
        false => "kept",
    };
    Ok(violated(
        invariant,
        format!("{key} has {stored:?}, not {expected:?}"),
    ))
}

//! Queues that are read near the end of their retention period. Each round has its own queue, so
//! that a late request harms no other.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use quipu_model::NodeId;
use quipu_storage::io::Clock;
use serde_json::json;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::endpoints::Endpoints;
use crate::{
    brokers::{client::Client, fronts::Ending},
    invariants::{Check, violated},
    trace::note,
};

const PERIOD: Duration = Duration::from_secs(60);
/// It covers the rounding of times.
const MARGIN: Duration = Duration::from_millis(20);
const MESSAGES: usize = 8;

/// Starts rounds until the faults end, and waits for them.
pub(super) async fn run(mut client: Client, endpoints: Endpoints, ending: Ending) {
    let mut rounds = JoinSet::new();
    // With wrong clocks, a period can have any length.
    while !ending.has_begun() && !client.cluster.steps_clocks.load(Relaxed) {
        let (queue, endpoints) = (format!("brief-{}", rounds.len()), endpoints.clone());
        let mut own = client.fork();
        rounds.spawn(async move {
            let checked = round(&mut own, &endpoints, &queue).await;
            own.cluster.invariants.note(checked);
        });
        client.pause(5000..20_000).await;
    }
    rounds.join_all().await;
}

/// Returns the times between which each confirmed message was sent.
async fn fill(
    client: &mut Client,
    endpoints: &Endpoints,
    queue: &str,
) -> BTreeMap<usize, Range<Instant>> {
    let mut sent = BTreeMap::new();
    for number in 0..MESSAGES {
        let params = json!({"QueueUrl": queue, "MessageBody": number.to_string()});
        let asked = Instant::now();
        if endpoints.call(client, "SendMessage", &params).await.is_ok() {
            sent.insert(number, asked..Instant::now());
        }
        client.pause(0..4000).await;
    }
    sent
}

/// A node deletes nothing by age until most nodes have confirmed its clock.
fn leader_knows_time(client: &Client, queue: &str) -> bool {
    let clock_if_leader = |node: &NodeId| {
        let session = client.session(*node).ok()?;
        let (_, partitions) = session.topics().describe_topic(queue).ok()?;
        let leader = partitions.first()?.leader.as_ref();
        leader.filter(|it| it.id == *node)?;
        client.cluster.cluster_clock(*node)
    };
    let mut clocks = client.cluster.nodes.iter().filter_map(clock_if_leader);
    clocks.all(|it| it.confirmed().is_some())
}

async fn round(client: &mut Client, endpoints: &Endpoints, queue: &str) -> Check {
    let period = |period: Duration| json!({"MessageRetentionPeriod": period.as_secs().to_string()});
    endpoints.create(client, queue, period(PERIOD)).await;
    let began = Instant::now();
    let sent = fill(client, endpoints, queue).await;
    sleep_until(began + PERIOD + client.rng.millis(0..16_000)).await;
    let mut raised = None;
    if client.rng.per_mille(600) {
        let params = json!({"QueueUrl": queue, "Attributes": period(100 * PERIOD)});
        let asked = Instant::now();
        endpoints
            .insist(client, "SetQueueAttributes", &params)
            .await;
        raised = Some(asked..Instant::now());
        client.pause(0..20_000).await;
    }
    let mut delivered = BTreeSet::new();
    loop {
        // The first period has applied at least until then.
        let applied = raised.as_ref().map_or_else(Instant::now, |it| it.start);
        for message in endpoints.receive(client, queue, 2).await {
            let number = message.number;
            if sent
                .get(&number)
                .is_some_and(|it| it.end + PERIOD + MARGIN < applied)
                && leader_knows_time(client, queue)
            {
                return violated("expired", format!("{queue} delivers message {number}"));
            }
            delivered.insert(number);
            endpoints.delete(client, queue, &message).await;
        }
        if endpoints.is_empty(client, queue).await {
            break;
        }
    }
    note!(
        client.cluster.trace,
        "{queue} has delivered {delivered:?} of {} messages",
        sent.len()
    );
    let rescued = raised.map_or_else(Instant::now, |it| it.end);
    let mut fresh = sent
        .iter()
        .filter(|it| rescued + MARGIN < it.1.start + PERIOD);
    match fresh.find(|it| !delivered.contains(it.0)) {
        Some((number, _)) => violated("kept", format!("message {number} of {queue} ends early")),
        None => Ok(()),
    }
}

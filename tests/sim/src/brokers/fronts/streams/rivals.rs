//! Creates a stream and a list with one key.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use quipu_metadata::{METADATA_KEY, MetadataImage};
use quipu_model::{NodeId, PartitionId, PartitionKey};

use super::commands;
use crate::{
    brokers::{
        client::{Client, Result},
        fronts::{in_time, insist},
    },
    invariants::{Check, Violation, violated},
    trace::note,
    workloads::keyspace::commands::execute,
};

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn check(client: &mut Client) -> Check {
    for polls in 1.. {
        if !push_during_creation(client, polls).await? {
            break;
        }
    }
    push_on_lagging_leader(client, "rival-of-next-leader", true).await?;
    push_on_lagging_leader(client, "rival-of-leader", false).await
}

async fn add(client: &Client, node: NodeId, key: &str) -> Result<()> {
    commands::add(client.session(node)?, key, &[1])
        .await
        .map(drop)
}

async fn push(client: &Client, node: NodeId, key: &str) -> Result<()> {
    let pushing = execute(client.session(node)?, vec![format!("RPUSH {key} 1")]);
    pushing.await.map(drop)
}

fn judge(client: &Client, key: &str, added: &Result<()>, pushed: &Result<()>) -> Check {
    note!(
        client.cluster.trace,
        "{key}: XADD {added:?}, RPUSH {pushed:?}"
    );
    match added.is_ok() && pushed.is_ok() {
        true => violated(
            "unshared",
            format!("a stream and a list have the key {key}"),
        ),
        false => Ok(()),
    }
}

/// Holds an `XADD` at one of its waits. Returns whether the list has got the key.
async fn push_during_creation(client: &mut Client, mut polls: usize) -> Result<bool, Violation> {
    let key = &format!("rival-{polls}");
    let (one, other) = (client.any_node(), client.any_node());
    let (added, pushed) = {
        let mut adding = pin!(add(client, one, key));
        let early = poll_fn(|cx| match polls.checked_sub(1) {
            Some(left) => {
                polls = left;
                adding.as_mut().poll(cx).map(Some)
            }
            None => Poll::Ready(None),
        });
        let (early, pushed) = (early.await, push(client, other, key).await);
        match early {
            Some(added) => (added, pushed),
            None => (adding.await, pushed),
        }
    };
    judge(client, key, &added, &pushed)?;
    if pushed.is_ok() {
        // An empty stream that stayed would take the key from the emptied list.
        let refill = |it| execute(it, vec![format!("RPOP {key}"), format!("RPUSH {key} 2")]);
        let length = |it| execute(it, vec![format!("LLEN {key}")]);
        in_time("RPUSH", insist(client, key, refill)).await?;
        in_time(
            "LLEN of a list beside a stream",
            insist(client, key, length),
        )
        .await?;
    }
    Ok(pushed.is_ok())
}

/// The node that leads the keyspace during the push has not learned of the stream.
async fn push_on_lagging_leader(client: &Client, key: &str, leads_later: bool) -> Check {
    let cluster = &client.cluster;
    let keys = cluster.leader(PartitionKey {
        topic: MetadataImage::KEYS_TOPIC_ID,
        partition: PartitionId::new(0),
    });
    let Some(((leader, keys), (controller, _))) = keys.zip(cluster.leader(METADATA_KEY)) else {
        return Ok(());
    };
    let voters = keys.members().borrow().voters.clone();
    let mut others = voters.into_iter().filter(|it| *it != controller);
    let Some(lagging) = others.find(|it| (*it != leader) == leads_later) else {
        return Ok(());
    };
    cluster.network.withhold_metadata(&[lagging]);
    let added = add(client, controller, key).await;
    if leads_later {
        let moved = keys.transfer_leader(lagging, TRANSFER_TIMEOUT).await;
        note!(
            cluster.trace,
            "the keyspace goes to node {lagging}: {moved:?}"
        );
    }
    let pushed = push(client, controller, key).await;
    cluster.network.withhold_metadata(&[]);
    judge(client, key, &added, &pushed)
}

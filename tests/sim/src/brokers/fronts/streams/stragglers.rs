//! A slow single command that the leader of the keyspace does not know meets a transaction.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, join, select};
use quipu_broker::{
    BrokerError, Reason,
    api::{Session, redis::keyspace::Access},
};
use quipu_metadata::MetadataImage;
use quipu_model::{PartitionId, PartitionKey};
use tokio::time::sleep;

use super::{
    commands::{self, failure},
    transactions::length,
};
use crate::{
    brokers::{
        client::{Client, Result},
        fronts::in_time,
    },
    invariants::{Check, violated},
    trace::note,
};

const DELAY: Duration = Duration::from_secs(1);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why the leader does not know the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    FirstTransaction,
    NewLeader,
}

pub(super) async fn check(client: &mut Client) -> Check {
    for cause in [Cause::FirstTransaction, Cause::NewLeader] {
        let insisting = async {
            for attempt in 0.. {
                match meet(client, &format!("late-{cause:?}-{attempt}"), cause).await {
                    Ok(check) => return client.cluster.invariants.note(check),
                    Err(error) => note!(client.cluster.trace, "{cause:?}: {error}"),
                }
                sleep(DELAY).await;
            }
        };
        in_time("a transaction beside a slow XADD", insisting).await?;
    }
    Ok(())
}

async fn meet(client: &mut Client, key: &str, cause: Cause) -> Result<Check> {
    let nodes = [client.any_node(), client.any_node()];
    let (writer, reader) = (client.session(nodes[0])?, client.session(nodes[1])?);
    commands::add(client.session(nodes[0])?, key, &[1]).await?;
    if cause == Cause::NewLeader {
        count_twice(&reader, key).await?;
    }
    let taking = writer.redis().take_turn(&mut [key.as_bytes()].into_iter());
    let turn = taking.await.map_err(failure)?;
    if cause == Cause::NewLeader {
        move_keyspace(client).await?;
    }
    let adding = async {
        let _turn = turn;
        sleep(DELAY).await;
        commands::add(client.session(nodes[0])?, key, &[2]).await
    };
    let (added, counts) = join(adding, count_twice(&reader, key)).await;
    added?;
    Ok(match counts? {
        [first, second] if first == second => Ok(()),
        counts => violated(
            "whole",
            format!("one transaction finds {counts:?} entries in {key}"),
        ),
    })
}

async fn move_keyspace(client: &Client) -> Result<()> {
    let stays = || BrokerError::new(Reason::Overloaded, "the keyspace keeps its leader");
    let keys = client.cluster.leader(PartitionKey {
        topic: MetadataImage::KEYS_TOPIC_ID,
        partition: PartitionId::new(0),
    });
    let (leader, keys) = keys.ok_or_else(stays)?;
    let voters = keys.members().borrow().voters.clone();
    let next = voters.into_iter().find(|it| *it != leader);
    let moving = keys.transfer_leader(next.ok_or_else(stays)?, TRANSFER_TIMEOUT);
    moving.await.map(drop).map_err(|_| stays())
}

/// Two `XLEN`s in a transaction, with a pause that outlasts the delay of the writer.
async fn count_twice(session: &Session, key: &str) -> Result<[u64; 2]> {
    let (calls, keys) = (session.redis(), vec![Bytes::from(key.to_owned())]);
    let beginning = calls.begin(Access::Read, keys.clone());
    let open = beginning.await.map_err(failure)?;
    let reading = Box::pin(async {
        calls.isolate(&open, keys).await.map_err(failure)?;
        let first = length(session, key).await?;
        sleep(2 * DELAY).await;
        Ok([first, length(session, key).await?])
    });
    let Either::Left((counts, _)) = select(reading, open.keep()).await;
    match open.end().await {
        true => counts,
        false => Err(BrokerError::new(Reason::Overloaded, "the hold has ended")),
    }
}

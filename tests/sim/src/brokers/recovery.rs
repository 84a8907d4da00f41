//! Loses two nodes for good, and forces the recovery of the partitions and, if needed, the
//! metadata.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use quipu_broker::{
    NodeAddress, Outcome,
    api::{
        AlterClusterConfigRequest, CommittedOffset, CommittedPosition, Committer, GroupId,
        MemberId, NewQueue, NewTopic, QueueMember, QueueName, SettleAction, Settlement,
    },
    assembly::DirectoryNotes,
};
use quipu_model::{LeaderEpoch, NodeId, Offset, PartitionId, PartitionKey, batch::Record};
use tokio::time::sleep;

use super::{
    client::{Client, Result, error, number},
    node::address_of,
    operator::{new_topic, shuffled_nodes},
};
use crate::{
    cluster::CrashKind,
    invariants::{Check, violated},
    trace::note,
};

/// Its only survivor lacks the last records, which a group and a queue have read.
const BEHIND: &str = "behind";
/// One of its two survivors has all records.
const COMPLETE: &str = "complete";
const PARTITION: PartitionId = PartitionId::new(0);

fn pending(message: String) -> Result<()> {
    Err(error(Outcome::Definite, message))
}

pub(super) async fn check(client: &mut Client) -> Check {
    let [first, second, lagging, current, ..] = shuffled_nodes(client)[..] else {
        return Ok(());
    };
    let lost = BTreeSet::from([first, second]);
    let replicas = [first, second, lagging, current];
    client
        .until("progress", async |it: &mut Client| {
            create(it, current, &replicas).await
        })
        .await?;
    send(client, current, 0..5).await?;
    // All replicas receive these records.
    sleep(Duration::from_secs(5)).await;
    client.cluster.crash(lagging, CrashKind::Kill);
    send(client, current, 5..10).await?;
    receive(client, current, 0..10, "progress").await?;
    let end = client
        .until("progress", async |it: &mut Client| {
            commit_end(it, current).await
        })
        .await?;

    let before = check_records(client, BEHIND, (0..10).collect()).await?;
    let epoch = async |it: &mut Client| leader_epoch(it, current);
    let lost_epoch = client.until("progress", epoch).await?;

    note!(client.cluster.trace, "nodes {lost:?} are lost for good");
    lost.iter()
        .for_each(|node| client.cluster.crash(*node, CrashKind::PowerLoss));
    lost.iter()
        .for_each(|node| client.cluster.invariants.forget_leader(*node));
    client.cluster.start(lagging).await;
    client
        .until("recovered", async |it: &mut Client| {
            recover(it, current, &lost).await
        })
        .await?;
    send(client, current, 10..30).await?;
    check_records(client, COMPLETE, (0..30).collect()).await?;
    let kept = check_records(client, BEHIND, (0..5).chain(10..30).collect()).await?;
    let (old, new) = kept.split_at(kept.partition_point(|it| number(it) < Some(10)));
    let new_epoch = client.until("recovered", epoch).await?;
    if !before.starts_with(old) || new[0].offset < end || new_epoch <= lost_epoch {
        let first = new[0].offset;
        return violated(
            "unique",
            format!(
                "the lost log ends at {end} in epoch {lost_epoch}, and the new records begin at {first} in epoch {new_epoch}"
            ),
        );
    }
    let kept_end = old[old.len() - 1].offset.plus(1);
    client
        .until("rewound", async |it: &mut Client| {
            check_length(it, current, kept.len()).await?;
            check_position(it, current, kept_end).await
        })
        .await?;
    receive(client, current, 10..30, "rewound").await?;

    client.cluster.notes.lock().take();
    // Together, the lost nodes could continue the old cluster among themselves.
    for (node, last) in lost.into_iter().zip(30..) {
        client.cluster.start(node).await;
        sleep(Duration::from_secs(10)).await;
        send(client, current, last..last + 1).await?;
        check_records(client, COMPLETE, (0..=last).collect()).await?;
        if client
            .session(node)
            .is_ok_and(|it| it.topics().list().is_ok())
        {
            return violated(
                "fenced",
                format!("the lost node {node} serves clients again"),
            );
        }
        client.cluster.crash(node, CrashKind::Kill);
    }
    Ok(())
}

async fn create(client: &mut Client, node: NodeId, replicas: &[NodeId]) -> Result<()> {
    let session = client.session(node)?;
    let set = [
        ("quipu.healing.delay.ms", "-1"),
        ("quipu.balance.enable", "false"),
    ];
    let alter = AlterClusterConfigRequest {
        set: set
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        ..AlterClusterConfigRequest::default()
    };
    session.operations().alter_config(alter).await?;
    for (topic, replicas) in [(BEHIND, &replicas[..3]), (COMPLETE, replicas)] {
        if session.topics().describe_topic(topic).is_err() {
            let placed = NewTopic {
                placement: vec![replicas.into()],
                ..new_topic(topic, 1)
            };
            session.topics().create_topic(placed).await?;
        }
    }
    let queue = QueueName::new(BEHIND, "")?;
    session
        .queues()
        .create_queue(&queue, NewQueue::default())
        .await
}

/// Appends each number to both topics, at least once.
async fn send(client: &mut Client, node: NodeId, numbers: std::ops::Range<usize>) -> Check {
    let record = |number: usize| Record {
        offset: Offset::ZERO,
        timestamp: client.cluster.true_time(),
        key: None,
        value: Some(number.to_string().into()),
        headers: Vec::new(),
    };
    let records: Vec<_> = numbers.map(record).collect();
    for topic in [BEHIND, COMPLETE] {
        let append = async |client: &mut Client| {
            let sent = client.session(node)?.queues().send(topic, &records).await?;
            sent.into_iter().try_for_each(|it| it.map(drop))
        };
        client.until("recovered", append).await?;
    }
    Ok(())
}

/// Accepts messages until all of the numbers have arrived.
async fn receive(
    client: &mut Client,
    node: NodeId,
    numbers: std::ops::Range<usize>,
    invariant: &'static str,
) -> Check {
    let mut missing: BTreeSet<_> = numbers.collect();
    let step = async |client: &mut Client| {
        let (session, queue) = (client.session(node)?, QueueName::new(BEHIND, "")?);
        let id = MemberId::generate("worker");
        let member = QueueMember {
            queue: queue.clone(),
            id: id.clone(),
            lock_duration: None,
            batch_keys: false,
        };
        let messages = session
            .queues()
            .queue_receiver(member)?
            .take(100)
            .await?
            .messages;
        missing.retain(|it| {
            !messages
                .iter()
                .any(|message| number(&message.record) == Some(*it))
        });
        let accepted = messages.iter().map(|it| Settlement {
            receipt: it.receipt,
            action: SettleAction::Accept,
        });
        session
            .queues()
            .settle(&queue, &id, accepted.collect())
            .await?;
        missing
            .first()
            .map_or(Ok(()), |_| pending(format!("the queue skips {missing:?}")))
    };
    client.until(invariant, step).await
}

/// Returns the group that reads the topic, its coordinator, and the partition.
async fn group(client: &Client, node: NodeId) -> Result<(GroupId, NodeId, PartitionKey)> {
    let (session, group) = (client.session(node)?, GroupId::new("readers")?);
    let coordinator = session.groups().find_coordinator(&group).await?;
    let topic = session.topics().describe_topic(BEHIND)?.0.id;
    Ok((
        group,
        coordinator,
        PartitionKey {
            topic,
            partition: PARTITION,
        },
    ))
}

async fn commit_end(client: &mut Client, node: NodeId) -> Result<Offset> {
    let last = client.read(BEHIND, PARTITION).await?.records.pop();
    let end = last.map_or(Offset::ZERO, |it| it.offset.plus(1));
    let (group, coordinator, key) = group(client, node).await?;
    let session = client.session(coordinator)?;
    let offset = CommittedOffset {
        position: CommittedPosition::At(end),
        leader_epoch: None,
        metadata: Box::default(),
        committed_at: session.now(),
    };
    let committed =
        session
            .groups()
            .commit_offsets(group, Committer::NonMember, vec![(key, offset)]);
    committed
        .await
        .map_err(|it| error(Outcome::Indefinite, it))?;
    Ok(end)
}

fn leader_epoch(client: &Client, node: NodeId) -> Result<LeaderEpoch> {
    let (_, partitions) = client.session(node)?.topics().describe_topic(BEHIND)?;
    let led = partitions.iter().find(|it| it.leader.is_some());
    let epoch = led.map(|it| it.leader_epoch);
    epoch.ok_or_else(|| error(Outcome::Definite, "no leader"))
}

async fn check_length(client: &mut Client, node: NodeId, records: usize) -> Result<()> {
    let (session, queue) = (client.session(node)?, QueueName::new(BEHIND, "")?);
    match session.queues().queue_length(&queue).await?.waiting {
        waiting if waiting <= records as u64 => Ok(()),
        waiting => pending(format!("{waiting} of {records} messages wait")),
    }
}

/// The commit itself can be lost with the nodes.
async fn check_position(client: &mut Client, node: NodeId, kept_end: Offset) -> Result<()> {
    let (group, coordinator, _) = group(client, node).await?;
    let session = client.session(coordinator)?;
    let fetched = session.groups().fetch_offsets(group, None, None).await;
    match &fetched
        .map_err(|it| error(Outcome::Definite, it))?
        .committed[..]
    {
        [(_, it)] if it.position != CommittedPosition::At(kept_end) => pending(format!(
            "the group is at {it:?}, and the kept records end at {kept_end}"
        )),
        _ => Ok(()),
    }
}

/// Does what an operator does, until the cluster has removed the lost nodes.
pub(super) async fn recover(
    client: &mut Client,
    node: NodeId,
    lost: &BTreeSet<NodeId>,
) -> Result<()> {
    let (cluster, session) = (&client.cluster, client.session(node)?);
    let nodes = session.cluster().describe().nodes;
    let is_left = |id: &NodeId| !lost.contains(id);
    if nodes.iter().all(|it| is_left(&it.address.id)) && !nodes.is_empty() {
        return Ok(());
    }
    let voters: Vec<_> = nodes
        .iter()
        .filter(|it| it.voter)
        .map(|it| it.address.id)
        .collect();
    let has_quorum = 2 * voters.iter().filter(|it| is_left(it)).count() > voters.len();
    if cluster.notes.lock().is_some() {
        return pending("the survivors have not removed the lost nodes".to_owned());
    }
    if has_quorum {
        session.operations().recover(lost.clone(), false).await?;
        return pending("the lost nodes are being removed".to_owned());
    }
    let survivors: Vec<_> = cluster.nodes.iter().copied().filter(is_left).collect();
    survivors
        .iter()
        .for_each(|it| cluster.crash(*it, CrashKind::PowerLoss));
    let addresses = survivors.iter().map(|id| NodeAddress {
        id: *id,
        address: address_of(*id),
    });
    *cluster.notes.lock() = Some(DirectoryNotes::after_recovery(
        lost.clone(),
        addresses.collect(),
    ));
    join_all(survivors.iter().map(|it| cluster.start(*it))).await;
    pending("the survivors are starting".to_owned())
}

/// Checks that a topic has all of the numbers, and returns its records.
async fn check_records(
    client: &mut Client,
    topic: &str,
    wanted: BTreeSet<usize>,
) -> Result<Vec<Record>, crate::invariants::Violation> {
    let read = async |client: &mut Client| {
        let records = client.read(topic, PARTITION).await?.records;
        let missing = &wanted - &records.iter().filter_map(number).collect();
        missing
            .first()
            .map_or(Ok(()), |_| pending(format!("{topic} lacks {missing:?}")))?;
        Ok(records)
    };
    client.until("recovered", read).await
}

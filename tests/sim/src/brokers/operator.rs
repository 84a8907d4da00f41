//! Creates and deletes topics, moves partitions, and reserves producer ids.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use parking_lot::Mutex;
use quipu_broker::{
    Outcome,
    api::{NewTopic, Session},
};
use quipu_model::{NodeId, PartitionId, PartitionKey, ProducerId};
use tokio::time::Instant;

use super::{
    bucket::PointTimes,
    client::{Client, Result, error},
    unseen_target,
};
use crate::{
    invariants::{Check, violated},
    trace::note,
};

/// Starts the names of the topics that are created and deleted.
pub(super) const EXTRA_PREFIX: &str = "extra-";

/// Returns the topics whose partitions are moved. The state of the queue follows its topic.
pub(super) fn moved_topics(client: &Client) -> Vec<&'static str> {
    let mut topics = vec!["jobs", "jobs.jobs.dead", "ledger", "__transaction_state"];
    if client.cluster.uses_bucket {
        topics.extend(super::bucket::TOPICS);
    }
    topics
}

pub(super) fn new_topic(name: &str, partitions: u32) -> NewTopic {
    NewTopic {
        name: name.to_owned(),
        partitions: Some(partitions),
        replication_factor: Some(3),
        placement: Vec::new(),
        settings: small_segments(),
    }
}

pub(super) fn small_segments() -> HashMap<String, String> {
    [("segment.bytes".to_owned(), "16384".to_owned())].into()
}

pub(super) async fn wait_for_nodes(client: &mut Client) -> Check {
    let is_formed = async |client: &mut Client| {
        let nodes = &client.cluster.nodes;
        let is_ready = |node: &NodeId| {
            client
                .cluster
                .broker(*node)
                .is_some_and(|it| it.parts.api().is_ready())
        };
        let missing = nodes.iter().find(|node| !is_ready(node));
        missing.map_or(Ok(()), |node| {
            Err(error(
                Outcome::Definite,
                format!("node {node} is not ready"),
            ))
        })
    };
    client.until("progress", is_formed).await
}

#[derive(Clone, Debug, Default)]
pub(super) struct Operator(Arc<Mutex<Confirmed>>);

#[derive(Debug, Default)]
struct Confirmed {
    /// Whether each topic exists, and since when. A topic whose last change has an unknown outcome
    /// is missing.
    topics: BTreeMap<String, (bool, Instant)>,
    producer_ids: BTreeSet<ProducerId>,
    steps: u64,
}

impl Operator {
    pub(super) async fn run(self, mut client: Client) {
        loop {
            let number = {
                let steps = &mut self.0.lock().steps;
                std::mem::replace(steps, *steps + 1)
            };
            client.pause(500..4000).await;
            let done = match client.rng.within(0..9) {
                0 | 1 => {
                    self.create_and_delete(&mut client, format!("{EXTRA_PREFIX}{number}"))
                        .await
                }
                2 | 3 => self.reserve_id(&mut client).await,
                4 => unseen_target::change(&mut client).await,
                _ => move_partition(&mut client).await,
            };
            note!(client.cluster.trace, "operator: {done:?}");
        }
    }

    /// Keeps only the facts that a restore point must have.
    pub(super) fn rewind(&self, point: PointTimes) {
        let mut confirmed = self.0.lock();
        confirmed.topics.retain(|_, it| it.1 < point.began);
        // A new cluster issues the same producer ids again.
        confirmed.producer_ids.clear();
    }

    async fn create_and_delete(&self, client: &mut Client, name: String) -> Result<()> {
        let (node, topic) = (client.any_node(), new_topic(&name, 1));
        client
            .on(node, async |it: Session| {
                it.topics().create_topic(topic).await
            })
            .await?;
        let stays = client.rng.per_mille(200);
        if !stays {
            let (node, name) = (client.any_node(), name.clone());
            client
                .on(node, async move |it: Session| {
                    it.topics().delete_topic(&name).await
                })
                .await?;
        }
        self.0.lock().topics.insert(name, (stays, Instant::now()));
        Ok(())
    }

    async fn reserve_id(&self, client: &mut Client) -> Result<()> {
        let node = client.any_node();
        let id = client
            .on(node, async |it: Session| {
                it.records().next_producer_id().await
            })
            .await?;
        if !self.0.lock().producer_ids.insert(id) {
            let detail = format!("producer id {id} was issued twice");
            client.cluster.invariants.note(violated("metadata", detail));
        }
        Ok(())
    }

    pub(super) async fn check(&self, client: &mut Client) -> Check {
        wait_for_nodes(client).await?;
        client
            .until("assignment", async |client: &mut Client| {
                check_assignments(client, None)
            })
            .await?;
        let topics = self.0.lock().topics.clone();
        let knows_topics = async |client: &mut Client| {
            for node in &client.cluster.nodes {
                let known = client.session(*node)?.topics().list()?;
                let is_known = |name: &str| known.iter().any(|topic| topic.name.as_str() == name);
                if let Some(wrong) = topics
                    .iter()
                    .find(|(name, (exists, _))| is_known(name) != *exists)
                {
                    return Err(error(
                        Outcome::Definite,
                        format!("node {node} contradicts {wrong:?}"),
                    ));
                }
            }
            Ok(())
        };
        client.until("metadata", knows_topics).await
    }
}

async fn move_partition(client: &mut Client) -> Result<()> {
    let (topic, partition) = any_partition(client)?;
    let nodes = shuffled_nodes(client);
    let node = client.any_node();
    reassign(client, node, topic, partition, &nodes[..3]).await
}

pub(super) fn any_partition(client: &mut Client) -> Result<(&'static str, PartitionId)> {
    let topics = moved_topics(client);
    let (topic, node) = (*client.rng.pick(&topics), client.any_node());
    let (_, partitions) = client.session(node)?.topics().describe_topic(topic)?;
    let partition = client.rng.within(0..partitions.len() as u64) as u32;
    Ok((topic, PartitionId::new(partition)))
}

pub(super) fn shuffled_nodes(client: &mut Client) -> Vec<NodeId> {
    let mut others = client.cluster.nodes.clone();
    let count = others.len();
    let choose = |_| others.remove(client.rng.within(0..others.len() as u64) as usize);
    (0..count).map(choose).collect()
}

pub(super) async fn reassign(
    client: &Client,
    node: NodeId,
    topic: &'static str,
    partition: PartitionId,
    replicas: &[NodeId],
) -> Result<()> {
    let replicas = replicas.to_vec();
    note!(
        client.cluster.trace,
        "MOVE {topic} p{partition} to {replicas:?}"
    );
    let reassign =
        async move |it: Session| it.cluster().reassign(topic, partition, &replicas).await;
    client.on(node, reassign).await
}

/// Checks that each node has the replicas that it is assigned, and no others.
pub(super) fn check_assignments(client: &Client, down: Option<NodeId>) -> Result<()> {
    let (cluster, moved) = (&client.cluster, moved_topics(client));
    for node in cluster.nodes.iter().filter(|it| Some(**it) != down) {
        let topics = client.session(*node)?.topics().list()?;
        for topic in topics.iter().filter(|it| moved.contains(&it.name.as_str())) {
            for (partition, assignment) in (0..).map(PartitionId::new).zip(&*topic.assignments) {
                let replica = cluster.network.partition(
                    *node,
                    PartitionKey {
                        topic: topic.id,
                        partition,
                    },
                );
                let voters = replica.map(|it| it.members().borrow().voters.clone());
                let wanted: BTreeSet<_> = assignment.replicas.iter().copied().collect();
                if assignment.is_moving() || voters != Some(wanted).filter(|it| it.contains(node)) {
                    let detail = format!(
                        "{} p{partition} on node {node} has the voters {voters:?}: {assignment:?}",
                        topic.name
                    );
                    return Err(error(Outcome::Definite, detail));
                }
            }
        }
    }
    Ok(())
}

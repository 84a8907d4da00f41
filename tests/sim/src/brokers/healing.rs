//! Lets the controller heal and balance during the faults, and takes a node away afterwards.

use quipu_broker::{
    Outcome,
    api::{AlterClusterConfigRequest, Session},
};
use quipu_model::NodeId;

use super::{
    client::{Client, Result, error},
    operator::{check_assignments, moved_topics},
};
use crate::{cluster::CrashKind, invariants::Check, trace::note};

/// Makes the controller act within the seconds that a fault lasts.
pub(super) async fn shorten_delays(client: &mut Client) -> Result<()> {
    let set = ["quipu.healing.delay.ms", "quipu.balance.interval.ms"]
        .map(|it| (it.to_owned(), "3000".to_owned()));
    let alter = AlterClusterConfigRequest {
        set: set.into(),
        ..AlterClusterConfigRequest::default()
    };
    let node = client.any_node();
    client
        .on(node, async |it: Session| {
            it.operations().alter_config(alter).await.map(drop)
        })
        .await
}

pub(super) async fn check(client: &mut Client) -> Check {
    client.until("progress", shorten_delays).await?;
    let lost = client.any_node();
    note!(
        client.cluster.trace,
        "node {lost} stays down until it is healed"
    );
    client.cluster.crash(lost, CrashKind::PowerLoss);
    client
        .until("healed", async |client: &mut Client| {
            // The end of an earlier fault can start the node.
            if client.cluster.up(lost).is_some() {
                client.cluster.crash(lost, CrashKind::PowerLoss);
            }
            check_healed(client, lost)
        })
        .await?;
    client.cluster.start(lost).await;
    Ok(())
}

fn check_healed(client: &mut Client, lost: NodeId) -> Result<()> {
    let node = client.any_node();
    for topic in client.session(node)?.topics().list()? {
        let mut assignments = topic.assignments.iter();
        let wrong = assignments.find(|it| it.holds(lost) || it.replicas.len() != 3);
        if let Some(wrong) = wrong.filter(|_| moved_topics(client).contains(&topic.name.as_str())) {
            return Err(error(
                Outcome::Definite,
                format!("{} has {wrong:?}", topic.name),
            ));
        }
    }
    check_assignments(client, Some(lost))
}

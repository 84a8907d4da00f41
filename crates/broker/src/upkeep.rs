//! Heals and balances the cluster. Each node observes the others, and the controller acts.

use std::{collections::HashMap, sync::Arc, time::Duration};

use quipu_backup::{Backup, Tiering};
use quipu_health::Observer;
use quipu_metadata::{BrokerError, METADATA_KEY, MetadataImage, Observations};
use quipu_model::{NodeId, Offset, PartitionKey};
use tokio::time::{Instant, sleep};

use crate::cluster::NodeHost;

const TICK: Duration = Duration::from_secs(1);
/// The controller plans for at most a fifth of the time.
const PAUSE_PER_ROUND: u32 = 4;
/// The further pause for each reported replica, which its node has visited for the round.
const PAUSE_PER_REPLICA: Duration = Duration::from_micros(50);

/// Applies the settings of the cluster to this node, and makes the plans while it is the
/// controller.
#[derive(Debug)]
pub(crate) struct Upkeep {
    pub(crate) observer: Arc<Observer>,
    pub(crate) host: Arc<NodeHost>,
    pub(crate) tiering: Arc<Tiering>,
}

type ServedBytes = HashMap<(NodeId, PartitionKey), u64>;

/// What the controller remembers between two rounds.
#[derive(Default)]
struct Rounds {
    /// The end of the metadata at the last round, if that round found nothing to do or to wait for.
    idle_at: Option<Offset>,
    not_before: Option<Instant>,
    /// The start of the current interval of the balance, and the counters of all replicas then.
    served: Option<(Instant, ServedBytes)>,
    /// Read for the recoveries of the next round.
    backup: Option<Backup>,
}

impl Upkeep {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        let Observer { node, stores, .. } = &*self.observer;
        let (mut rounds, mut had_quorum, mut config) = (Rounds::default(), false, Arc::default());
        loop {
            let image = node.metadata.image();
            if !Arc::ptr_eq(&config, &image.cluster_config) {
                config = Arc::clone(&image.cluster_config);
                self.host
                    .catch_up_throttle
                    .set_rate(config.catch_up_rate_of(node.id));
                stores.set_compaction_rate(config.compaction_rate);
            }
            let has_quorum = node.lost_metadata_quorum().is_none();
            if std::mem::replace(&mut had_quorum, has_quorum) && !has_quorum {
                // After a crash, a survivor serves only the commits that a checkpoint has stored.
                stores.request_checkpoint();
            }
            let has_silent_nodes = !self.observer.silent_nodes().is_empty();
            if !self.is_responsible(&image) {
                rounds = Rounds::default();
            } else if let Err(error) = self.round(&mut rounds, has_silent_nodes).await {
                tracing::info!(%error, "could not store the plan for healing and balance yet");
            }
            sleep(TICK).await;
        }
    }

    fn is_responsible(&self, image: &MetadataImage) -> bool {
        let metadata = self.observer.node.table.replica(METADATA_KEY);
        metadata.is_some_and(|it| it.leadership().borrow().ready)
            && (image.nodes.len() > 1 || !image.removed_nodes.is_empty())
    }

    async fn round(&self, rounds: &mut Rounds, has_silent_nodes: bool) -> Result<(), BrokerError> {
        let node = &self.observer.node;
        let (applied, image) = (*node.metadata.applied().borrow(), node.metadata.image());
        let interval = image.cluster_config.balance_interval;
        let ends_interval = rounds
            .served
            .as_ref()
            .is_none_or(|it| it.0.elapsed() >= interval);
        let is_due = ends_interval || has_silent_nodes || rounds.idle_at != Some(applied);
        if !is_due || rounds.not_before.is_some_and(|it| Instant::now() < it) {
            return Ok(());
        }
        let mut seen = self.observer.observe().await;
        if ends_interval {
            seen.loads = rounds.measure_loads(&seen);
        }
        // Producers change the metadata all the time, so the plan needs the newest image.
        let (started, image) = (Instant::now(), node.metadata.image());
        let is_complete = seen.reports.len() == image.nodes.len();
        let replicas: usize = seen.reports.values().map(|it| it.replicas.len()).sum();
        let pause = PAUSE_PER_REPLICA.mul_f64(replicas as f64);
        let mut plan = self.observer.plan(Arc::clone(&image), seen).await;
        rounds.not_before = Some(Instant::now() + started.elapsed() * PAUSE_PER_ROUND + pause);
        let is_idle = is_complete && plan.records.is_empty() && plan.notes.is_empty();
        rounds.idle_at = is_idle.then_some(applied);
        let backup = rounds.backup.take();
        if Backup::is_needed(&image, &plan.records) {
            let Some(backup) = backup else {
                // The plan would be outdated after the download.
                rounds.backup = Some(self.tiering.read_backup().await?);
                return Ok(());
            };
            backup.complete(&image, &mut plan);
        }
        let changes = plan.records.len();
        if changes > 0 && node.controller()?.commit_plan(&image, plan.records).await? {
            tracing::info!(
                changes,
                notes = plan.notes.join("; "),
                "the controller changed the placement of replicas"
            );
        }
        Ok(())
    }
}

impl Rounds {
    /// Starts the next interval. Returns the bytes per second of each partition in the last one.
    fn measure_loads(&mut self, seen: &Observations) -> Option<HashMap<PartitionKey, u64>> {
        let replicas = seen.reports.iter().flat_map(|(node, report)| {
            report
                .replicas
                .iter()
                .map(|(key, replica)| ((*node, *key), replica.served_bytes))
        });
        let (started, before) = self.served.replace((Instant::now(), replicas.collect()))?;
        let (seconds, mut loads) = (started.elapsed().as_secs().max(1), HashMap::new());
        for (replica, served) in &self.served.as_ref()?.1 {
            let since = before
                .get(replica)
                .map_or(0, |before| served.saturating_sub(*before));
            *loads.entry(replica.1).or_default() += since / seconds;
        }
        Some(loads)
    }
}

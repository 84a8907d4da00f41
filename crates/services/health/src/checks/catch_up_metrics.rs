//! The metrics of catch-ups, rebuilds and drains.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use quipu_model::NodeId;

use super::{problems::Problems, report::ProblemKind};
use crate::{CatchUp, CatchUpKind, Limit, Observer};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    node_id: u64,
    kind: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LimitLabels {
    node_id: u64,
    limit: &'static str,
}

type Gauges = Family<Labels, Gauge<f64, AtomicU64>>;

#[derive(Debug, Default)]
pub(super) struct CatchUpMetrics {
    bytes: Gauges,
    gain: Gauges,
    seconds: Gauges,
    limit: Family<LimitLabels, Gauge>,
}

impl CatchUpMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "catch_up_remaining_bytes",
            "Estimated bytes that remain of the catch-up, rebuild or drain of a node, or 0 below 64 MiB. Each node that sees such work reports the figure of the whole cluster",
            self.bytes.clone(),
        );
        registry.register(
            "catch_up_gain_bytes_per_second",
            "The rate at which that work gains on the producers. There is no series until it is known",
            self.gain.clone(),
        );
        registry.register(
            "catch_up_remaining_seconds",
            "The expected time of that work. There is no series without a gain",
            self.seconds.clone(),
        );
        registry.register(
            "catch_up_limit",
            "1 for what limits that work: rate, link, disk, producers or unknown",
            self.limit.clone(),
        );
    }

    /// Asks the other nodes only while a follower is behind, or replicas move.
    pub(super) async fn update(
        &self,
        observer: &Observer,
        problems: &Problems,
        followers: &[NodeId],
    ) {
        let image = observer.node.metadata.image();
        let kinds = [ProblemKind::ReplicaBehind, ProblemKind::PartitionMoving];
        let has_work = kinds.into_iter().any(|it| problems.partitions(it) > 0)
            || image.nodes.values().any(|it| it.draining);
        let running = match has_work {
            true => observer.catch_ups(&image, &observer.observe().await),
            false => Vec::new(),
        };
        for gauges in [&self.bytes, &self.gain, &self.seconds] {
            gauges.clear();
        }
        self.limit.clear();
        let is_current = |node: &&NodeId| {
            observer.node.node_addresses.is_reachable(**node)
                && running.iter().all(|it| it.node != **node)
        };
        for node in followers.iter().filter(is_current) {
            self.set((*node, CatchUpKind::CatchUp), [Some(0.0); 3], None);
        }
        for it @ CatchUp { node, kind, .. } in &running {
            let seconds = it.remaining_seconds().filter(|it| it.is_finite());
            let figures = [
                Some(it.remaining_bytes as f64),
                it.bytes_per_second,
                seconds,
            ];
            self.set(
                (*node, *kind),
                figures,
                Some(it.limit.map_or("unknown", Limit::name)),
            );
        }
    }

    fn set(
        &self,
        (node, kind): (NodeId, CatchUpKind),
        figures: [Option<f64>; 3],
        limit: Option<&'static str>,
    ) {
        let (node_id, kind) = (node.get(), kind.name());
        for (gauges, figure) in [&self.bytes, &self.gain, &self.seconds]
            .into_iter()
            .zip(figures)
        {
            if let Some(figure) = figure {
                gauges.get_or_create(&Labels { node_id, kind }).set(figure);
            }
        }
        let labels = LimitLabels {
            node_id,
            limit: limit.unwrap_or("unknown"),
        };
        self.limit
            .get_or_create(&labels)
            .set(limit.is_some().into());
    }
}

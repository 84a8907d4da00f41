//! Runs the coordinators beside their replicas, serves requests and delivers markers.

use std::{
    future::ready,
    sync::{Arc, Weak},
};

use futures::{FutureExt, future::join_all};
use quipu_broker::{Reason, api::StandaloneRuntime};
use quipu_coordinator::{
    Now, RequestId, TopicView, TopicsView,
    group::{GroupCoordinator, Limits},
    transaction::{Effects, MarkerOrder, Reply, Request, TransactionCoordinator, TransactionError},
};
use quipu_model::{Decision, NodeId, PartitionKey};
use quipu_replication::Partition;
use tokio::time::{sleep, timeout};

use super::{
    OFFSETS_PARTITION, RELEASE_TIMEOUT, STATE_PARTITION,
    endpoint::{Endpoint, RETRY_BACKOFF},
    history::{Application, INPUT_TOPIC},
};
use crate::{
    cluster::{Cluster, CrashKind},
    invariants::{Check, violated},
    mutants::Mutant,
    trace::note,
};

/// The number of epochs that [`Application::LONG_RUNNING`] has used before the run.
const USED_EPOCHS: i16 = i16::MAX - 5;

/// The coordinators of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Coordinators {
    transactions: Option<Arc<StandaloneRuntime<TransactionCoordinator>>>,
    pub(super) groups: Option<Arc<StandaloneRuntime<GroupCoordinator>>>,
}

impl Coordinators {
    /// Starts the coordinator of a replica, if it has one.
    pub(crate) fn start(&mut self, cluster: &Cluster, node: NodeId, replica: &Partition) {
        let Some(clock) = cluster.clock(node) else {
            return;
        };
        let input = TopicView {
            id: INPUT_TOPIC,
            racks: vec![[].into(); Application::all().len()],
        };
        let topics = || TopicsView::new([("input".into(), input)]);
        if replica.key() == STATE_PARTITION {
            let server = Endpoint::node(cluster, node);
            let deliver = move |order| server.clone().deliver(order).boxed();
            let create = TransactionCoordinator::default;
            let runtime =
                StandaloneRuntime::start(node, replica.clone(), clock, topics(), create, deliver);
            self.transactions = Some(Arc::new(runtime));
        } else if replica.key() == OFFSETS_PARTITION {
            let (create, ignore) = (
                || GroupCoordinator::new(Limits::default()),
                |_| ready(()).boxed(),
            );
            let runtime =
                StandaloneRuntime::start(node, replica.clone(), clock, topics(), create, ignore);
            self.groups = Some(Arc::new(runtime));
        }
    }

    pub(crate) fn stop(&mut self, key: PartitionKey) {
        self.transactions.take_if(|_| key == STATE_PARTITION);
        self.groups.take_if(|_| key == OFFSETS_PARTITION);
    }
}

/// Checks that no node keeps reporting a loading coordinator. Kafka clients would wait for it.
pub(super) async fn check_none_loading(cluster: &Cluster) -> Check {
    for node in cluster.placement.replicas(STATE_PARTITION) {
        let coordinators = Endpoint::node(cluster, node).coordinators();
        let Some(runtime) = coordinators.and_then(|it| it.transactions) else {
            continue;
        };
        let loading = async {
            while let Err(error) = runtime.call(|_, _, _| ()).await
                && error.reason == Reason::CoordinatorLoading
            {
                sleep(RETRY_BACKOFF).await;
            }
        };
        if timeout(RELEASE_TIMEOUT, loading).await.is_err() {
            return violated(
                "progress",
                format!("the coordinator on node {node} keeps loading"),
            );
        }
    }
    Ok(())
}

/// A request to the transaction coordinator.
#[derive(Clone)]
pub(super) struct Envelope {
    pub(super) application: Application,
    pub(super) request: Request,
    /// If set, the request is lost once its sender no longer waits for it. Version 1 of the
    /// protocol would apply such a request to the next transaction.
    pub(super) sender: Option<Weak<()>>,
    /// Whether the node crashes right after the request has decided a transaction.
    pub(super) crashes: bool,
}

impl Endpoint {
    pub(super) fn coordinators(&self) -> Option<Coordinators> {
        Some(self.cluster.up(self.node?)?.transactions.lock().clone())
    }

    /// Passes a request to the local transaction coordinator.
    pub(super) async fn coordinate(self, envelope: Envelope) -> Option<Reply> {
        let (runtime, server, sent) = (
            self.coordinators()?.transactions?,
            self.clone(),
            envelope.clone(),
        );
        let reply = runtime.request(move |coordinator, request_id, now, effects| {
            match sent.sender.as_ref().map(Weak::strong_count) {
                Some(0) => effects.reply(request_id, Err(TransactionError::StillEnding)),
                _ => server.apply(coordinator, sent, request_id, now, effects),
            }
        });
        let reply = reply
            .await
            .ok()
            .filter(|reply| *reply != Err(TransactionError::StillEnding))?;
        let (
            node,
            Envelope {
                application,
                request,
                ..
            },
        ) = (self.node?, envelope);
        note!(
            self.cluster.trace,
            "{application:?} at node {node}: {request:?}: {reply:?}"
        );
        Some(reply)
    }

    fn apply(
        &self,
        coordinator: &mut TransactionCoordinator,
        envelope: Envelope,
        request_id: RequestId,
        now: Now,
        effects: &mut Effects,
    ) {
        let (id, mut request) = (envelope.application.id(), envelope.request);
        if let Request::Init { spare_id, .. } | Request::End { spare_id, .. } = &mut request {
            *spare_id = Some(self.history().next_producer_id());
        }
        match (&mut request, coordinator.describe(&id)) {
            (Request::Init { .. }, None) if envelope.application == Application::LONG_RUNNING => {
                for _ in 0..USED_EPOCHS {
                    coordinator.request(
                        &id,
                        request.clone(),
                        request_id,
                        now,
                        &mut Effects::default(),
                    );
                }
            }
            (
                Request::End {
                    producer,
                    decision: Decision::Commit,
                    ..
                },
                Some((view, _)),
            ) if self.has(Mutant::AdmitsOldEpoch)
                && view.started_at.is_some()
                && self.history().is_zombie(*producer) =>
            {
                *producer = view.producer
            }
            (
                Request::End {
                    decision: Decision::Commit,
                    ..
                },
                Some((view, _)),
            ) if self.has(Mutant::ForgetsDecision) && view.started_at.is_none() => {
                return effects.reply(request_id, Err(TransactionError::Aborted));
            }
            _ => {}
        }
        coordinator.request(&id, request, request_id, now, effects);
        let Some(order) = effects.notifications.first() else {
            return;
        };
        if self.has(Mutant::MarksBeforeDecision) {
            tokio::spawn(Self::client(&self.cluster).write_markers(order.clone()));
        }
        if envelope.crashes {
            tokio::spawn(self.clone().crash_soon());
        }
    }

    /// Crashes this node while it stores a decision or sends the markers.
    async fn crash_soon(self) {
        let (cluster, Some(node)) = (self.cluster, self.node) else {
            return;
        };
        if cluster.network.per_mille(600) {
            sleep(cluster.network.millis(15)).await;
        }
        note!(cluster.trace, "FAULT node {node} crashes after a decision");
        cluster
            .crash_and_restart(node, CrashKind::PowerLoss, cluster.network.millis(2000))
            .await;
    }

    async fn deliver(self, order: MarkerOrder) {
        self.clone().write_markers(order.clone()).await;
        while self.report_markers(order.clone()).await.is_none() {
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn write_markers(
        self,
        MarkerOrder {
            marker,
            mut participants,
            ..
        }: MarkerOrder,
    ) {
        if self.has(Mutant::ForgetsParticipant) && participants.len() > 1 {
            participants.remove(0);
        }
        let write = |key| self.retry(key, move |server| server.write_marker(key, marker));
        join_all(participants.into_iter().map(write)).await;
    }

    async fn report_markers(&self, order: MarkerOrder) -> Option<()> {
        let runtime = self.coordinators()?.transactions?;
        let reporting = runtime.call(move |coordinator, now, effects| {
            coordinator.markers_written(&order.id, order.marker, now, effects)
        });
        reporting.await.ok()
    }
}

//! Asks the source for its identity, its leaders, and the bounds of the partitions without a route.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_metadata::BrokerError;
use quipu_model::{Offset, PartitionKey, TimestampMs};
use quipu_proto::internal::v1::mirror_failure::Cause;
use tokio::time::Instant;

use crate::{
    board::Copies,
    copy::PartitionCopy,
    host::{Host, Known},
    source::{Catalog, Source, SourceError, bounds},
};

/// A deposed leader can go on answering without news, so surveys do not wait for errors.
const INTERVAL: Duration = Duration::from_secs(10);
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

pub(super) struct Survey {
    catalog: Catalog,
    /// By the partition and the end that its log had before the question. A later end can be
    /// beyond the answer.
    bounds: BTreeMap<(PartitionKey, Offset), Bounds>,
}

type Bounds = Result<(Offset, Offset), SourceError>;

pub(super) struct Surveys {
    source: Option<Arc<dyn Source>>,
    /// `None` while a survey runs.
    ended_at: Option<Instant>,
    backoff: Duration,
}

impl Surveys {
    pub(super) fn new() -> Self {
        Self {
            source: None,
            ended_at: Some(Instant::now()),
            backoff: MIN_BACKOFF,
        }
    }

    pub(super) fn source(&self) -> Option<&Arc<dyn Source>> {
        self.source.as_ref()
    }

    /// Also voids the survey that runs.
    pub(super) fn forget_source(&mut self) {
        self.source = None;
    }

    pub(super) fn start(
        &mut self,
        host: &Host,
        mirror: &Known,
        copies: &Copies,
    ) -> Option<BoxFuture<'static, Result<Survey, BrokerError>>> {
        let idle = self.ended_at?.elapsed();
        let is_needed = || idle >= INTERVAL || copies.values().any(PartitionCopy::needs_route);
        if idle < self.backoff || copies.is_empty() || !is_needed() {
            return None;
        }
        self.ended_at = None;
        self.backoff = match idle > 2 * MAX_BACKOFF {
            true => MIN_BACKOFF,
            false => (self.backoff * 3 / 2).min(MAX_BACKOFF),
        };
        let image = host.node.metadata.image();
        let rack = image
            .nodes
            .get(&host.node.id)
            .map_or("", |it| it.rack.as_str());
        let source = self
            .source
            .take()
            .map_or_else(|| host.open(mirror, rack), Ok);
        self.source = source.clone().ok();
        let unrouted = copies
            .iter()
            .filter_map(|(key, it)| Some(((*key, it.end_to_survey()?), it.original.clone())));
        let (keys, partitions): (Vec<_>, Vec<_>) = unrouted.unzip();
        Some(Box::pin(async move {
            let source = source?;
            let catalog = source.catalog().await?;
            let bounds = bounds(&*source, &partitions).await;
            let bounds = bounds.unwrap_or_else(|error| vec![Err(error); keys.len()]);
            let bounds = keys.into_iter().zip(bounds).collect();
            Ok(Survey { catalog, bounds })
        }))
    }

    pub(super) fn finish(
        &mut self,
        survey: Result<Survey, BrokerError>,
        mirror: &Known,
        copies: &mut Copies,
        now: TimestampMs,
    ) {
        self.ended_at = Some(Instant::now());
        match survey {
            Err(error) => {
                for copy in copies
                    .values_mut()
                    .filter(|it| it.end_to_survey().is_some())
                {
                    copy.problem.clone_from(&error.message);
                }
            }
            Ok(_) if self.source.is_none() => {}
            Ok(survey) if survey.catalog.cluster_id != mirror.stored.source_cluster_id => {
                copies
                    .values_mut()
                    .for_each(|it| it.fail_for(Cause::OtherCluster));
                // The client has learned the brokers of the wrong cluster.
                self.forget_source();
            }
            Ok(Survey {
                catalog,
                mut bounds,
            }) => {
                let listed = catalog.by_name();
                for (key, copy) in copies {
                    let bounds = copy
                        .end_to_survey()
                        .and_then(|end| bounds.remove(&(*key, end)));
                    copy.surveyed(listed.get(&*copy.original.topic).copied(), bounds, now);
                }
            }
        }
    }
}

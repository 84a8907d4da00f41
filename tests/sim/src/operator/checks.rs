//! Compares the cluster with what it has promised.

use quipu_broker::api::{Assignment, Resilience, Session, Survives};
use quipu_metadata::METADATA_KEY;
use quipu_model::{Offset, PartitionKey};

use super::{
    Operator,
    fleet::ZONES,
    records::{Log, SINGLE},
    until,
};
use crate::{
    invariants::{Check, violated},
    mutants::Mutant,
    trace::note,
};

impl Operator {
    /// Returns the assignment of a partition according to each machine that answers.
    pub(super) fn assignments(&self, (topic, partition): Log) -> Vec<(PartitionKey, Assignment)> {
        let view = |place| {
            let (topic, _) = self
                .site
                .session(place)
                .ok()?
                .topics()
                .describe_topic(topic)
                .ok()?;
            let assignment = topic.assignments.get(partition.get() as usize)?.clone();
            Some((
                PartitionKey {
                    topic: topic.id,
                    partition,
                },
                assignment,
            ))
        };
        self.site.serving().into_iter().filter_map(view).collect()
    }

    async fn resilience(&self) -> Result<Resilience, String> {
        let mut status = self
            .site
            .on_any(async |it: Session| it.operations().resilience().await)
            .await?;
        if self.site.mutant == Some(Mutant::IgnoresZones)
            && status.survives == Survives::AnyNode
            && self.has_all_zones()
        {
            status.survives = Survives::AnyZone;
        }
        Ok(status)
    }

    fn has_all_zones(&self) -> bool {
        ZONES.iter().all(|it| !self.fleet.in_zone(it).is_empty())
    }

    /// Causes one of the failures that the status allows, in addition to the current outages.
    pub(super) async fn check_promise(&mut self) -> Check {
        let Ok(status) = self.resilience().await else {
            return Ok(());
        };
        let may_stop = status
            .nodes
            .iter()
            .filter(|it| it.1.must_run.is_none() || status.survives != Survives::NoFailure);
        let places = may_stop.filter_map(|it| self.fleet.place_of(*it.0));
        let places: Vec<_> = places
            .filter(|it| !self.fleet.out.contains_key(it))
            .collect();
        let Some(place) = self.pick(places) else {
            return Ok(());
        };
        let failing = match status.survives {
            Survives::AnyZone if self.rng.per_mille(800) => {
                self.fleet.in_zone(self.fleet.machines[&place].zone)
            }
            _ => vec![place],
        };
        note!(self.site.trace, "operator: relies on {status:?}");
        let mut logs = self.records.logs.clone();
        // A node can stop although a partition on other nodes is down already.
        if status.reasons.iter().any(|it| it.contains("has no leader")) {
            let node = self.fleet.machines[&place].node();
            logs.retain(|log| {
                self.assignments(*log)
                    .iter()
                    .any(|(_, it)| node.is_some_and(|node| it.holds(node)))
            });
        }
        let outage = self.any_outage();
        self.fleet.interrupt(&failing, outage).await;
        self.check_writes("survives", &logs).await
    }

    /// Checks that partitions and the metadata accept a write.
    pub(super) async fn check_writes(&self, invariant: &'static str, logs: &[Log]) -> Check {
        let writing = async {
            for log in logs {
                until(invariant, async || {
                    self.records
                        .write(*log, 100)
                        .await
                        .map_err(|error| format!("{log:?}: {error}"))
                })
                .await?;
            }
            until(invariant, async || self.change_metadata().await).await
        };
        writing.await.inspect_err(|_| self.trace_replicas())
    }

    pub(super) async fn check_records(&self) -> Check {
        self.check_records_of(&self.records.logs).await
    }

    pub(super) async fn check_records_of(&self, logs: &[Log]) -> Check {
        for log in logs {
            let missing = until("healthy", async || self.records.missing(*log).await).await?;
            if let Some(first) = missing.first() {
                self.trace_replicas();
                return violated(
                    "kept",
                    format!(
                        "{log:?} lacks {} records, from offset {first}",
                        missing.len()
                    ),
                );
            }
        }
        Ok(())
    }

    pub(super) async fn check_leaders(&self) -> Check {
        let knows = |place, log: Log| {
            let described = self.site.session(place)?.topics().describe_topic(log.0);
            let (topic, partitions) = described.map_err(|it| it.message)?;
            let key = PartitionKey {
                topic: topic.id,
                partition: log.1,
            };
            let named = partitions[log.1.get() as usize]
                .leader
                .as_ref()
                .map(|it| it.id);
            let replica =
                named.and_then(|it| self.site.network.partition(self.fleet.place_of(it)?, key));
            match replica.is_some_and(|it| it.is_leader()) {
                true => Ok(()),
                false => Err(format!(
                    "machine {place} names {named:?} as the leader of {log:?}"
                )),
            }
        };
        for place in self.fleet.places() {
            for log in &self.records.logs {
                let knowing = until("leaders", async || knows(place, *log));
                knowing.await.inspect_err(|_| self.trace_replicas())?;
            }
        }
        Ok(())
    }

    /// Checks that a healthy cluster makes the best of its machines once it may place all replicas.
    pub(super) async fn check_resilience(&self) -> Check {
        if self.records.logs.iter().any(|it| it.0 == SINGLE) {
            return Ok(());
        }
        for log in &self.records.logs {
            until("healthy", async || self.release(*log).await).await?;
        }
        let wanted = if self.has_all_zones() {
            Survives::AnyZone
        } else {
            Survives::AnyNode
        };
        let check = async || match self.resilience().await? {
            status if status.survives == wanted => Ok(()),
            status => Err(format!("{status:?}")),
        };
        until("resilient", check)
            .await
            .inspect_err(|_| self.trace_replicas())
    }

    /// Checks that each node has lost the first records of the metadata, but not their effects.
    pub(super) async fn check_shortened(&self) -> Check {
        let check = async || {
            for place in self.site.serving() {
                let replica = self.site.network.partition(place, METADATA_KEY);
                if replica.is_some_and(|it| it.start_offset() == Offset::ZERO) {
                    return Err(format!("machine {place} has all records of the metadata"));
                }
                let first = async |it: Session| it.access().history(Offset::ZERO).await;
                let history = self.site.on(place, first).await?.entries;
                if !history
                    .iter()
                    .any(|it| it.description == "formed the cluster")
                {
                    return Err(format!("machine {place} has lost the history"));
                }
            }
            for log in &self.records.logs {
                let views = self.assignments(*log);
                if views.len() < self.site.serving().len() || !views.is_sorted_by(|a, b| a == b) {
                    return Err(format!("the nodes differ about {log:?}: {views:?}"));
                }
            }
            Ok(())
        };
        until("shortened", check).await
    }

    /// Describes all replicas for the report of a violation.
    pub(super) fn trace_replicas(&self) {
        let (trace, mut groups) = (
            &self.site.trace,
            vec![("the metadata".to_owned(), METADATA_KEY)],
        );
        for log in &self.records.logs {
            let view = self.assignments(*log).pop();
            groups.extend(view.map(|(key, it)| (format!("{log:?}: {it:?}"), key)));
        }
        for (name, key) in groups {
            note!(trace, "state of {name}");
            for place in self.fleet.places() {
                let Some(replica) = self.site.network.partition(place, key) else {
                    continue;
                };
                let (end, committed) = (replica.end_offset(), *replica.high_watermark().borrow());
                let (leader, members) = (replica.leader(), replica.members().borrow().clone());
                note!(
                    trace,
                    "state on machine {place}: {committed} of {end}, {leader:?}, {members:?}"
                );
            }
        }
    }
}

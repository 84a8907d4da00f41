//! Takes restore points, and restores topics.

use quipu_broker::api::Session;
use quipu_model::Offset;
use quipu_proto::v1::{RestorePointSummary, RestoreRequest, RestoreTopic, restore_request::Scope};

use super::{Log, Workload, history::END, pending, readers::Scan};
use crate::{
    brokers::client::{Client, Result},
    invariants::violated,
    trace::note,
};

pub(super) const COPY_PREFIX: &str = "copy-";

/// A restored topic that has yet to be compared with the history.
#[derive(Clone, Debug)]
pub(super) struct Restored {
    point: RestorePointSummary,
    scans: Vec<Scan>,
}

impl Workload {
    pub(super) async fn restore_topics(self, mut client: Client) {
        loop {
            client.pause(5000..40_000).await;
            if client.rng.per_mille(600) {
                let saved = self.save_point(&mut client).await;
                note!(client.cluster.trace, "SAVE {saved:?}");
            }
            let topic = client.rng.pick(&Log::ALL).topic;
            let started = self.restore_topic(&mut client, topic).await;
            note!(client.cluster.trace, "RESTORE {topic}: {started:?}");
            while let Err(error) = self.check_restored(&mut client).await {
                note!(client.cluster.trace, "restored topic: {error}");
                client.pause(500..2000).await;
            }
            let deleted = self.delete_copies(&mut client).await;
            note!(client.cluster.trace, "restored topics: {deleted:?}");
        }
    }

    /// Takes a point, which must have the records that were stable before.
    pub(super) async fn save_point(&self, client: &mut Client) -> Result<RestorePointSummary> {
        let stable = Log::ALL.map(|log| (log, self.history().log(log).stable));
        let node = client.any_node();
        let save = async |it: Session| it.bucket().create_point().await;
        let point = client.on(node, save).await?;
        if point.partitions_behind > 0 {
            return pending(format!("{point:?} lacks records"));
        }
        for (log, stable) in stable {
            let offsets = offsets_in(client, &point, log);
            if offsets.as_ref().is_none_or(|it| it.end < stable) {
                let detail = format!("{point:?} has {offsets:?} of {log}, not all up to {stable}");
                client.cluster.invariants.note(violated("point", detail));
            }
        }
        Ok(point)
    }

    pub(super) async fn restore_topic(
        &self,
        client: &mut Client,
        topic: &'static str,
    ) -> Result<RestorePointSummary> {
        let times: Vec<_> = {
            let contents = client.cluster.bucket.contents();
            let points = contents.valid_points().filter(|it| !it.1.is_abandoned);
            let times = points.map(|it| Some(it.0.time.get()));
            times.chain([None]).collect()
        };
        let name = format!("{COPY_PREFIX}{:08x}", client.rng.next() as u32);
        let request = RestoreRequest {
            scope: Some(Scope::Topic(RestoreTopic {
                name: topic.to_owned(),
                new_name: name.clone(),
            })),
            at_ms: *client.rng.pick(&times),
            dry_run: false,
        };
        let node = client.any_node();
        let restore = async move |it: Session| it.bucket().restore(request).await;
        let point = client.on(node, restore).await?.point.unwrap_or_default();
        let is_abandoned = {
            let contents = client.cluster.bucket.contents();
            let found = contents.point(point.time_ms, point.partitions_behind);
            found.is_some_and(|it| it.is_abandoned)
        };
        if is_abandoned {
            return pending(format!("{point:?} has another history"));
        }
        let mut scans = Vec::new();
        for log in Log::ALL.into_iter().filter(|it| it.topic == topic) {
            let copied = offsets_in(client, &point, log);
            let retained = self.history().retained_from(log, END);
            if copied.as_ref().is_none_or(|it| it.start > retained) {
                let detail = format!("{point:?} has {copied:?} of {log}, not all from {retained}");
                client.cluster.invariants.note(violated("restored", detail));
            }
            scans.push(Scan {
                log,
                topic: name.clone(),
                copied,
                stable_end: stable_end_in(client, &point, log).unwrap_or(END),
                next: Offset::ZERO,
            });
        }
        *self.restored.lock() = Some(Restored { point, scans });
        Ok(point)
    }

    /// Continues the comparison of the restored topic. Returns an error until it is complete.
    pub(super) async fn check_restored(&self, client: &mut Client) -> Result<()> {
        let Some(mut restored) = self.restored.lock().clone() else {
            return Ok(());
        };
        while let Some(scan) = restored.scans.last_mut() {
            let Err(error) = self.scan(client, scan).await else {
                note!(client.cluster.trace, "RESTORED {scan:?}");
                check_age(client, &scan.topic, restored.point);
                restored.scans.pop();
                continue;
            };
            // The point can expire between the plan of a restore and its commit.
            let is_stuck = is_restoring(client, &scan.topic);
            let (contents, point) = (client.cluster.bucket.contents(), restored.point);
            let point = contents.point(point.time_ms, point.partitions_behind);
            if !is_stuck || point.is_some_and(|it| it.is_valid) {
                *self.restored.lock() = Some(restored);
                return Err(error);
            }
            note!(client.cluster.trace, "a restore has lost its point");
            break;
        }
        *self.restored.lock() = None;
        Ok(())
    }

    /// Includes the topics of restores whose outcome is unknown.
    pub(super) async fn delete_copies(&self, client: &mut Client) -> Result<()> {
        let node = client.any_node();
        let topics = client.session(node)?.topics().list()?;
        for topic in topics {
            let name = topic.name.to_string();
            if name.starts_with(COPY_PREFIX) {
                self.lists.release(client, topic.id);
                let delete = async move |it: Session| it.topics().delete_topic(&name).await;
                client.on(node, delete).await?;
            }
        }
        Ok(())
    }
}

/// Retention must not count the time before the restore, which follows its point.
fn check_age(client: &Client, topic: &str, point: RestorePointSummary) {
    let cluster = &client.cluster;
    for node in &cluster.nodes {
        let session = client.session(*node);
        let described = session.and_then(|it| it.topics().describe_topic(topic));
        let (Ok((topic, _)), Some(up)) = (described, cluster.up(*node)) else {
            continue;
        };
        let keys = up.store.partitions().into_iter();
        let logs = keys.filter(|it| it.topic == topic.id);
        for list in logs.filter_map(|key| Some(up.store.partition(key)?.remote())) {
            let mut objects = list.objects().iter();
            if let Some(old) = objects.find(|it| it.aged_from.get() < point.time_ms) {
                let detail = format!("{old:?} of {} ages from before {point:?}", topic.name);
                cluster.invariants.note(violated("restored", detail));
            }
        }
    }
}

/// Returns whether all nodes take the restore of a topic for incomplete.
fn is_restoring(client: &Client, topic: &str) -> bool {
    client.cluster.nodes.iter().all(|node| {
        let session = client.session(*node);
        let described = session.and_then(|it| it.topics().describe_topic(topic));
        described.is_ok_and(|it| it.0.restore.is_some())
    })
}

fn offsets_in(
    client: &Client,
    point: &RestorePointSummary,
    log: Log,
) -> Option<std::ops::Range<Offset>> {
    let contents = client.cluster.bucket.contents();
    let point = contents.point(point.time_ms, point.partitions_behind)?;
    point.offsets_of(log)
}

fn stable_end_in(client: &Client, point: &RestorePointSummary, log: Log) -> Option<Offset> {
    let contents = client.cluster.bucket.contents();
    let point = contents.point(point.time_ms, point.partitions_behind)?;
    point.stable_end_of(log)
}

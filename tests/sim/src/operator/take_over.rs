//! The operator rehearses a restore with `--take-over` while the cluster runs, and undoes it.
//!
//! This is the last mistake of a run, because the other steps assume a cluster without a bucket.

use std::time::Duration;

use quipu_broker::api::{NewTopic, Session};
use quipu_model::{Offset, PartitionId};
use quipu_proto::v1::{
    ReclaimBucketRequest, RestoreCluster, RestoreRequest, restore_request::Scope,
};

use super::{Operator, REPLICAS, fleet::Outage, records::Log, until};
use crate::{
    invariants::{Check, Violation, violated},
    trace::note,
};

/// Only the bucket has its first records.
const TIERED: Log = ("tiered", PartitionId::new(0));
const TIERED_SETTINGS: [(&str, &str); 3] = [
    ("remote.storage.enable", "true"),
    ("local.retention.bytes", "4096"),
    ("segment.bytes", "4096"),
];

impl Operator {
    pub(super) async fn take_over_by_mistake(&mut self) -> Check {
        self.fill_bucket().await?;
        let bucket = self.site.cluster.bucket.clone();
        let (owner, mut test) = (bucket.stored_owner(), self.start_test_cluster().await?);
        note!(
            self.site.trace,
            "operator: a test cluster takes the bucket over"
        );
        // The other machines must answer for one that is down.
        let (place, outage) = (self.any_place(), self.any_outage());
        if self.rng.per_mille(500) {
            self.fleet.interrupt(&[place], outage).await;
        }
        let asks = async || match test.take_over(false).await {
            Err(error) if error.contains("is running") => Ok(()),
            result => result,
        };
        until("owner", asks).await?;
        // The owner answers late in a slow store. Any error is fine, if the owner stays.
        let delay = self.rng.millis(1000..15_000);
        bucket.delay_requests(delay);
        let result = test.take_over(false).await;
        note!(
            self.site.trace,
            "operator: requests take {delay:?}: {result:?}"
        );
        bucket.delay_requests(Duration::ZERO);
        tokio::time::sleep(delay).await;
        if bucket.stored_owner() != owner {
            return violated("owner", "a running cluster has lost its bucket".to_owned());
        }
        self.fleet.resume_all();

        note!(self.site.trace, "operator: forces the take-over");
        until("owner", async || test.take_over(true).await).await?;
        if bucket.stored_owner() == owner {
            return violated("owner", "a forced take-over has no effect".to_owned());
        }
        self.write_tiered().await?;
        self.pause().await;

        let (force, places) = (self.rng.per_mille(500), test.fleet.places());
        if !force {
            test.fleet.interrupt(&places, Outage::Kill).await;
        }
        note!(
            self.site.trace,
            "operator: reclaims the bucket, force: {force}"
        );
        until("owner", async || self.reclaim(force).await).await?;
        self.save().await?;
        test.fleet.interrupt(&places, Outage::Kill).await;
        if bucket.stored_owner() != owner {
            return violated("owner", "the bucket has not returned".to_owned());
        }
        self.make_whole().await?;
        self.check_records_of(&[TIERED]).await
    }

    /// Gives the cluster a bucket with a restore point, and with records that no disk has.
    async fn fill_bucket(&self) -> Check {
        let url = self.site.cluster.bucket.url();
        until("healthy", async || {
            self.configure("quipu.bucket.url", &url).await
        })
        .await?;
        let new = || NewTopic {
            name: TIERED.0.to_owned(),
            partitions: Some(1),
            replication_factor: Some(REPLICAS as u32),
            placement: Vec::new(),
            settings: TIERED_SETTINGS
                .map(|it| (it.0.to_owned(), it.1.to_owned()))
                .into(),
        };
        let create = async |it: Session| it.topics().create_topic(new()).await;
        until("healthy", async || self.site.on_any(create).await).await?;
        self.write_tiered().await?;
        self.save().await?;
        until("healthy", async || self.check_eviction()).await
    }

    fn check_eviction(&self) -> Result<(), String> {
        let (key, _) = self.assignments(TIERED).pop().ok_or("no machine answers")?;
        for place in self.fleet.places() {
            let replica = self.site.network.partition(place, key);
            if replica.is_some_and(|it| it.tiers().local_start == Offset::ZERO) {
                return Err(format!("machine {place} evicts nothing"));
            }
        }
        Ok(())
    }

    async fn write_tiered(&self) -> Check {
        for _ in 0..6 {
            until("progress", async || self.records.write(TIERED, 3000).await).await?;
        }
        Ok(())
    }

    /// Starts new machines that share only the bucket with these.
    async fn start_test_cluster(&mut self) -> Result<Self, Violation> {
        let mut cluster = self.site.cluster.copy();
        cluster.bucket = self.site.cluster.bucket.for_test_cluster();
        cluster.invariants = self.site.invariants.clone();
        let mut test = Self::new(&cluster, self.rng.next());
        test.fleet.found(REPLICAS);
        until("healthy", async || {
            test.fleet.unready().pop().map_or(Ok(()), Err)
        })
        .await?;
        Ok(test)
    }

    async fn save(&self) -> Check {
        let save = async |it: Session| it.bucket().create_point().await.map(drop);
        until("owner", async || self.site.on_any(save).await).await
    }

    /// The question to the owner can outlast the time limit of other requests.
    fn patient_session(&mut self) -> Result<Session, String> {
        let place = self.any_place();
        self.site.session(place)
    }

    async fn take_over(&mut self, force: bool) -> Result<(), String> {
        let scope = RestoreCluster {
            url: self.site.cluster.bucket.url(),
            take_over: true,
            without_secrets: false,
        };
        let request = RestoreRequest {
            scope: Some(Scope::Cluster(scope)),
            ..RestoreRequest::default()
        };
        let session = self.patient_session()?;
        let result = match force {
            true => session.bucket().force_restore(request).await.map(drop),
            false => session.bucket().restore(request).await.map(drop),
        };
        result.map_err(|it| it.message)
    }

    async fn reclaim(&mut self, force: bool) -> Result<(), String> {
        let (session, dry_run) = (self.patient_session()?, false);
        let request = ReclaimBucketRequest { force, dry_run };
        let result = session.bucket().reclaim(request).await;
        result.map(drop).map_err(|it| it.message)
    }
}

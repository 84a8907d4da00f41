//! The reports of the leaders about their objects.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::future::join_all;
use quipu_bucket::{PointName, SecretsKey};
use quipu_metadata::{BrokerError, MetadataImage, Topic};
use quipu_model::{NodeId, Offset, PartitionId, PartitionKey, RemoteConfig, TimestampMs};
use quipu_node::{LeaderCall, PeerChannel, PeerReply};
use quipu_proto::{
    internal::v1::EpochStarts,
    peer::v1::{
        NodeTiers, PartitionTiers, ReportTiersRequest, UploadScope, health_client::HealthClient,
    },
    v1::{TopicTiers, VerifyBucketRequest, VerifyBucketResponse},
};
use quipu_remote::{RemoteLog, partition_directory};
use quipu_replication::{Partition, RemoteError};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout, timeout_at},
};

use super::{
    Tiering, Work, all_bytes::read_points, audit::verify_points, broker_error, claim::Proof,
    refused, topic_id,
};

/// After this time, a restore point takes the records that are uploaded so far.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which a restore point waits for commits, and for the markers of transactions.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
const DELETION_TIMEOUT: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const VERIFY_TIMEOUT: Duration = Duration::from_secs(25);
const MAX_CONCURRENT_UPLOADS: usize = 64;
/// The lists of about 20 million objects.
const MAX_REPORT_BYTES: usize = 1 << 30;

/// The reports of all nodes that have answered.
#[derive(Debug, Default)]
pub(super) struct Reports {
    pub(super) partitions: BTreeMap<PartitionKey, PartitionTiers>,
    pub(super) problems: Vec<String>,
}

impl Reports {
    /// Returns the partitions that are not known to have the records of their restore point.
    pub(super) fn restoring(&self, image: &MetadataImage) -> impl Iterator<Item = PartitionKey> {
        let restored = image
            .partitions()
            .filter(|(topic, key, _)| topic.restores(key.partition));
        restored
            .map(|it| it.1)
            .filter(|key| self.partitions.get(key).is_none_or(|it| it.is_restoring))
    }
}

/// Returns whether the leaders of a topic report for a scope.
pub(super) fn is_in_scope(topic: &Topic, scope: UploadScope) -> bool {
    match scope {
        UploadScope::Nothing => true,
        UploadScope::State => topic.name.is_internal() && !is_in_scope(topic, UploadScope::Schemas),
        UploadScope::Keys => topic.id == MetadataImage::KEYS_TOPIC_ID,
        UploadScope::Schemas => topic.id == MetadataImage::SCHEMAS_TOPIC_ID,
        UploadScope::Markers => topic.id == MetadataImage::TRANSACTIONS_TOPIC_ID,
        UploadScope::Hold | UploadScope::Records => !topic.name.is_internal(),
    }
}

impl Tiering {
    /// Describes the partitions that this node leads, after it has taken a step of a restore point.
    pub async fn report(&self, request: ReportTiersRequest) -> NodeTiers {
        let (scope, point) = (request.upload(), TimestampMs::new(request.point_ms));
        // With old settings, a node would take a partition without uploads for complete.
        let is_current = !matches!(
            scope,
            UploadScope::State | UploadScope::Keys | UploadScope::Records | UploadScope::Schemas
        ) || matches!(
            timeout(CALL_TIMEOUT, self.confirm_image()).await,
            Ok(Ok(()))
        );
        let mut led = self.led();
        led.retain(|it| is_current && is_in_scope(&it.0, scope));
        let partitions = match scope {
            UploadScope::Nothing => led.iter().map(|it| self.describe(&it.0, &it.1)).collect(),
            UploadScope::Hold => self.report_starts(point).await,
            UploadScope::Markers => {
                let keys = Vec::from_iter(led.iter().map(|it| it.1.key()));
                join_all(keys.into_iter().map(|key| self.report_markers(key))).await
            }
            UploadScope::State
            | UploadScope::Keys
            | UploadScope::Records
            | UploadScope::Schemas => self.report_uploads(&led, request).await,
        };
        if scope == UploadScope::Records {
            self.replicator.remote().release_deletions(point);
        }
        let fingerprint = self.key.as_ref().map(SecretsKey::fingerprint);
        NodeTiers {
            partitions,
            problems: self.own_problems(),
            key_fingerprint: Some(fingerprint.unwrap_or_default().into()),
        }
    }

    /// Followers report too, because the partition can be between two leaders.
    async fn report_starts(&self, point: TimestampMs) -> Vec<PartitionTiers> {
        self.replicator.remote().hold_deletions(point);
        let (deadline, mut starts) = (Instant::now() + DELETION_TIMEOUT, Vec::new());
        let replicas = self.replicas(|topic, _| is_in_scope(topic, UploadScope::Hold));
        for (_, partition) in replicas {
            let log_start = partition.settled_start(deadline).await.get();
            starts.push(PartitionTiers {
                log_start,
                ..report_of(partition.key())
            });
        }
        starts
    }

    async fn report_markers(&self, key: PartitionKey) -> PartitionTiers {
        let waiting = self.transactions.wait_for_markers(key.partition);
        let is_behind = timeout(COMMIT_TIMEOUT, waiting).await.is_err();
        PartitionTiers {
            is_behind,
            ..report_of(key)
        }
    }

    async fn report_uploads(
        &self,
        led: &[(Arc<Topic>, Partition)],
        request: ReportTiersRequest,
    ) -> Vec<PartitionTiers> {
        if !self.may_write() {
            // The bucket may have been set a moment ago. A failure shows in the lists.
            drop(self.writable_bucket(Proof::Routine).await);
        }
        let deadline = Instant::now() + UPLOAD_TIMEOUT;
        let (turns, mut uploads) = (Semaphore::new(MAX_CONCURRENT_UPLOADS), Vec::new());
        for (topic, partition) in led {
            uploads.push(self.report_upload(topic, partition, request, &turns, deadline));
        }
        join_all(uploads).await
    }

    async fn report_upload(
        &self,
        topic: &Topic,
        partition: &Partition,
        request: ReportTiersRequest,
        turns: &Semaphore,
        deadline: Instant,
    ) -> PartitionTiers {
        let (is_uploaded, mut uploaded) = (topic.config.remote.is_uploaded, None);
        if is_uploaded
            && self.may_write()
            && let Ok(result) = timeout_at(deadline, upload_to_end(partition, request, turns)).await
        {
            let result = result.map(|it| uploaded = Some(it));
            self.note_partition(Work::Partition(partition.key()), result);
        }
        if is_uploaded && uploaded.is_none() && Instant::now() >= deadline {
            self.overdue.lock().insert(partition.key());
        }
        let uploaded = uploaded.unwrap_or_else(|| Uploaded {
            list: partition.tiers().remote,
            unstable: None,
            reaches_end: false,
        });
        let is_whole = uploaded.reaches_end && partition.missing_objects().is_empty();
        let cluster = self.cluster_id().unwrap_or_default().to_string();
        let directory = partition_directory(&cluster, partition.key());
        let encode = |list: &RemoteLog| list.for_restore(&directory).encode();
        PartitionTiers {
            list: encode(&uploaded.list),
            unstable: uploaded.unstable.as_ref().map(encode).unwrap_or_default(),
            epochs: Some(uploaded.epochs()),
            is_behind: would_upload(topic) && !is_whole,
            ..self.describe(topic, partition)
        }
    }

    fn describe(&self, topic: &Topic, partition: &Partition) -> PartitionTiers {
        let tiers = partition.tiers();
        PartitionTiers {
            index: tiers.remote.index().get(),
            figures: Some(TopicTiers {
                local_bytes: partition.size_bytes(),
                bucket_bytes: tiers.remote.data_bytes(),
                objects: tiers.remote.objects().len() as u64,
                pending_bytes: self.upload_lag(topic, partition),
                evicted_records: partition.gaps().count(tiers.log_start, tiers.local_start),
                ..TopicTiers::default()
            }),
            is_restoring: partition.is_restoring(),
            ..report_of(partition.key())
        }
    }

    /// Returns the bytes that should have a backup and have none, also if the bucket is read-only.
    pub(super) fn upload_lag(&self, topic: &Topic, partition: &Partition) -> u64 {
        let is_read_only = self
            .node
            .metadata
            .image()
            .cluster_config
            .bucket
            .is_read_only;
        match topic.config.remote.is_uploaded || (is_read_only && would_upload(topic)) {
            true => partition.pending_upload_bytes(),
            false => 0,
        }
    }

    pub(super) async fn collect(&self, scope: UploadScope) -> Reports {
        self.ask_all(self.request(scope)).await
    }

    pub(super) fn request(&self, scope: UploadScope) -> ReportTiersRequest {
        // A bucket without a complete point of this cluster can be the replacement of a lost one.
        let cluster = self.node.metadata.image().cluster_id;
        let is_complete = |it: &PointName| Some(it.cluster) == cluster && it.partitions_behind == 0;
        ReportTiersRequest {
            upload: scope.into(),
            checks_objects: !self.connection.lock().points.iter().any(is_complete),
            ..ReportTiersRequest::default()
        }
    }

    /// Asks all nodes for their reports.
    pub(super) async fn ask_all(&self, request: ReportTiersRequest) -> Reports {
        let mut nodes: Vec<_> = self.node.metadata.image().nodes.keys().copied().collect();
        nodes.sort_unstable();
        let answers = join_all(nodes.iter().map(|node| self.ask(*node, request))).await;
        let (mut reports, mut by_key) = (Reports::default(), BTreeMap::<_, Vec<u64>>::new());
        for (node, answer) in nodes.into_iter().zip(answers) {
            let silent = || NodeTiers {
                problems: vec!["it does not answer".to_owned()],
                ..NodeTiers::default()
            };
            let NodeTiers {
                partitions,
                problems,
                key_fingerprint,
            } = answer.unwrap_or_else(silent);
            if let Some(fingerprint) = key_fingerprint {
                by_key.entry(fingerprint).or_default().push(node.get());
            }
            reports
                .problems
                .extend(problems.iter().map(|it| format!("node {node}: {it}")));
            for report in partitions {
                let key = PartitionKey {
                    topic: topic_id(&report.topic_id),
                    partition: PartitionId::new(report.partition),
                };
                let rank = |it: &PartitionTiers| (it.index, !it.is_behind, it.log_start);
                let known = reports.partitions.get(&key);
                if known.is_none_or(|it| rank(it) < rank(&report)) {
                    reports.partitions.insert(key, report);
                }
            }
        }
        self.have_keys_differed.store(by_key.len() > 1, Relaxed);
        if by_key.len() > 1 {
            let groups: Vec<_> = by_key.into_values().collect();
            reports.problems.push(format!(
                "the groups of nodes {groups:?} have different bucket keys, or one has none, so no key opens the users in all restore points: give all nodes the same --bucket-key-file"
            ));
        }
        reports
    }

    async fn ask(&self, node: NodeId, request: ReportTiersRequest) -> Option<NodeTiers> {
        if node == self.node.id {
            return Some(self.report(request).await);
        }
        let work = match request.upload() {
            UploadScope::Nothing => Duration::ZERO,
            UploadScope::Hold => DELETION_TIMEOUT,
            UploadScope::Markers => COMMIT_TIMEOUT,
            UploadScope::State
            | UploadScope::Keys
            | UploadScope::Records
            | UploadScope::Schemas => UPLOAD_TIMEOUT,
        };
        let mut client = self.connect(node).await?;
        let asking = client.report_tiers(request);
        let response = timeout_at(Instant::now() + work + CALL_TIMEOUT, asking).await;
        Some(response.ok()?.ok()?.into_inner())
    }

    async fn connect(&self, node: NodeId) -> Option<HealthClient<PeerChannel>> {
        let addresses = &self.node.node_addresses;
        let address = addresses
            .address_of(node)
            .filter(|_| addresses.is_reachable(node))?
            .address;
        let channel = self
            .node
            .peers
            .connect(&address, Instant::now() + CALL_TIMEOUT)
            .await
            .ok()?;
        Some(HealthClient::new(channel).max_decoding_message_size(MAX_REPORT_BYTES))
    }

    pub async fn verify(
        &self,
        request: VerifyBucketRequest,
    ) -> Result<VerifyBucketResponse, BrokerError> {
        let bucket = self.bucket()?;
        if request.topic.is_empty() {
            let verified = match request.all_bytes {
                true => read_points(&*bucket, request.from_offset).await,
                false => verify_points(&*bucket, request.from_offset).await,
            };
            return verified.map_err(broker_error);
        }
        let key = self.node.partition_key(&request.topic, request.partition)?;
        self.node.try_on_leader(key, Verify(self, request)).await
    }

    pub async fn verify_here(
        &self,
        request: &VerifyBucketRequest,
    ) -> Result<VerifyBucketResponse, BrokerError> {
        let key = self.node.partition_key(&request.topic, request.partition)?;
        let partition = self
            .node
            .table
            .replica(key)
            .ok_or_else(BrokerError::shutting_down)?;
        let verifying =
            partition.verify_objects(Offset::new(request.from_offset), request.all_bytes);
        let verified = verifying.await.map_err(|error| match error {
            RemoteError::Bucket(error) => broker_error(error),
            RemoteError::Read(error) => error.into(),
            RemoteError::Raft(error) => error.into(),
        })?;
        Ok(VerifyBucketResponse {
            objects: verified.objects,
            bytes: verified.bytes,
            problems: verified.problems,
            next_offset: verified.next.map(Offset::get),
        })
    }
}

/// Checks the objects of a partition.
struct Verify<'a>(&'a Tiering, VerifyBucketRequest);

impl LeaderCall for Verify<'_> {
    type Reply = VerifyBucketResponse;
    const ATTEMPT_TIMEOUT: Duration = VERIFY_TIMEOUT;

    async fn perform(&self, _: PartitionKey) -> Result<Self::Reply, BrokerError> {
        self.0.verify_here(&self.1).await
    }

    async fn send(&self, _: PartitionKey, channel: PeerChannel) -> PeerReply<Self::Reply> {
        let mut client = HealthClient::new(channel).max_decoding_message_size(MAX_REPORT_BYTES);
        match client.verify_objects(self.1.clone()).await {
            Err(status) if status.code() != tonic::Code::Unavailable => {
                Ok(Err(refused(status.message())))
            }
            response => Ok(Ok(response?.into_inner())),
        }
    }
}

fn report_of(key: PartitionKey) -> PartitionTiers {
    PartitionTiers {
        topic_id: key.topic.as_bytes().to_vec().into(),
        partition: key.partition.get(),
        ..PartitionTiers::default()
    }
}

struct Uploaded {
    list: Arc<RemoteLog>,
    /// Continues the list beyond the start of an open transaction.
    unstable: Option<RemoteLog>,
    reaches_end: bool,
}

impl Uploaded {
    fn epochs(&self) -> EpochStarts {
        let unstable = self.unstable.iter().flat_map(RemoteLog::epochs);
        let mut starts = EpochStarts::default();
        for start in self.list.epochs().iter().chain(unstable) {
            let epoch = u64::try_from(start.epoch.get()).unwrap_or(0);
            starts.offsets.entry(epoch).or_insert(start.offset.get());
        }
        starts
    }
}

/// Returns whether a topic is uploaded if the cluster writes to its bucket.
fn would_upload(topic: &Topic) -> bool {
    topic.config.remote.is_uploaded
        || topic.id != MetadataImage::TRANSACTIONS_TOPIC_ID
            && RemoteConfig::new(&topic.settings, false).is_uploaded
}

/// Uploads the records that the log has at present.
async fn upload_to_end(
    partition: &Partition,
    request: ReportTiersRequest,
    turns: &Semaphore,
) -> Result<Uploaded, RemoteError> {
    let turn = turns.acquire().await;
    // A deposed leader would lack records. The end includes those acknowledged with `acks=1`.
    partition.confirmed_high_watermark().await?;
    if request.checks_objects {
        partition.find_missing_objects(Duration::ZERO).await?;
    }
    let end = partition.end_offset();
    drop(turn);
    if request.drops_open_transactions {
        let mut committed = partition.high_watermark();
        let waiting = committed.wait_for(|it| *it >= end);
        drop(timeout(COMMIT_TIMEOUT, waiting).await);
    } else {
        partition.wait_until_stable(end, COMMIT_TIMEOUT).await;
    }
    let _turn = turns.acquire().await;
    let (mut list, mut unstable) = (partition.upload().await?, None);
    if request.drops_open_transactions && list.end() < end {
        let (stable, rest) = partition.upload_unstable().await?;
        (list, unstable) = (stable, Some(rest));
    }
    Ok(Uploaded {
        reaches_end: unstable.as_ref().map_or(list.end(), RemoteLog::end) >= end,
        list,
        unstable,
    })
}

//! The reports of the leaders about their objects.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::future::join_all;
use quipu_bucket::{PointName, SecretsKey};
use quipu_metadata::{BrokerError, MetadataImage, Topic};
use quipu_model::{NodeId, Offset, PartitionId, PartitionKey, RemoteConfig};
use quipu_node::{LeaderCall, PeerChannel, PeerReply};
use quipu_proto::{
    peer::v1::{
        NodeTiers, PartitionTiers, ReportTiersRequest, UploadScope, health_client::HealthClient,
    },
    v1::{TopicTiers, VerifyBucketRequest, VerifyBucketResponse},
};
use quipu_remote::{RemoteLog, partition_directory};
use quipu_replication::{Partition, RemoteError};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

use super::{Tiering, Work, audit::verify_points, broker_error, claim::Proof, refused, topic_id};

/// After this time, a restore point takes the records that are uploaded so far.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which a restore point waits for the transactions that are open at its start.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);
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

impl Tiering {
    /// Describes the partitions that this node leads, after it has uploaded those of a scope.
    pub(crate) async fn report(&self, request: ReportTiersRequest) -> NodeTiers {
        let scope = request.upload();
        let mut led = self.led();
        led.retain(|(topic, _)| match scope {
            UploadScope::Nothing => true,
            UploadScope::State => topic.name.is_internal(),
            UploadScope::Records => !topic.name.is_internal(),
        });
        if scope != UploadScope::Nothing && !self.may_write() {
            // The bucket may have been set a moment ago. A failure shows in the lists.
            drop(self.writable_bucket(Proof::Routine).await);
        }
        let deadline = Instant::now() + UPLOAD_TIMEOUT;
        let turns = Semaphore::new(MAX_CONCURRENT_UPLOADS);
        let partitions = match scope {
            UploadScope::Nothing => led.iter().map(|it| self.describe(&it.0, &it.1)).collect(),
            _ => {
                let mut uploads = Vec::new();
                for (topic, partition) in &led {
                    uploads.push(self.report_upload(
                        topic,
                        partition,
                        request.checks_objects,
                        &turns,
                        deadline,
                    ));
                }
                join_all(uploads).await
            }
        };
        let fingerprint = self.key.as_ref().map(SecretsKey::fingerprint);
        NodeTiers {
            partitions,
            problems: self.problems(),
            key_fingerprint: Some(fingerprint.unwrap_or_default().into()),
        }
    }

    async fn report_upload(
        &self,
        topic: &Topic,
        partition: &Partition,
        checks_objects: bool,
        turns: &Semaphore,
        deadline: Instant,
    ) -> PartitionTiers {
        let (is_uploaded, mut uploaded) = (topic.config.remote.is_uploaded, None);
        if is_uploaded
            && self.may_write()
            && let Ok(result) =
                timeout_at(deadline, upload_to_end(partition, checks_objects, turns)).await
        {
            let result = result.map(|it| uploaded = Some(it));
            self.note_partition(Work::Partition(partition.key()), result);
        }
        if is_uploaded && uploaded.is_none() && Instant::now() >= deadline {
            self.overdue.lock().insert(partition.key());
        }
        let is_behind =
            is_uploaded && (uploaded.is_none() || !partition.missing_objects().is_empty());
        let (list, log_end) = uploaded.unwrap_or_else(|| (partition.tiers().remote, Offset::ZERO));
        let cluster = self.cluster_id().unwrap_or_default().to_string();
        let list = list
            .for_restore(&partition_directory(&cluster, partition.key()))
            .encode();
        PartitionTiers {
            list,
            is_behind,
            log_end: log_end.get(),
            ..self.describe(topic, partition)
        }
    }

    fn describe(&self, topic: &Topic, partition: &Partition) -> PartitionTiers {
        let (key, tiers) = (partition.key(), partition.tiers());
        PartitionTiers {
            topic_id: key.topic.as_bytes().to_vec().into(),
            partition: key.partition.get(),
            index: tiers.remote.index().get(),
            figures: Some(TopicTiers {
                local_bytes: partition.size_bytes(),
                bucket_bytes: tiers.remote.data_bytes(),
                objects: tiers.remote.objects().len() as u64,
                pending_bytes: self.upload_lag(topic, partition),
                evicted_records: tiers.local_start.since(tiers.log_start),
                ..TopicTiers::default()
            }),
            is_restoring: partition.is_restoring(),
            ..PartitionTiers::default()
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
        let would_upload = || {
            topic.id != MetadataImage::TRANSACTIONS_TOPIC_ID
                && RemoteConfig::new(&topic.settings, false).is_uploaded
        };
        match topic.config.remote.is_uploaded || (is_read_only && would_upload()) {
            true => partition.pending_upload_bytes(),
            false => 0,
        }
    }

    /// Asks all nodes for their reports.
    pub(super) async fn collect(&self, scope: UploadScope) -> Reports {
        // A bucket without a complete point of this cluster can be the replacement of a lost one.
        let cluster = self.node.metadata.image().cluster_id;
        let is_complete = |it: &PointName| Some(it.cluster) == cluster && it.partitions_behind == 0;
        let request = ReportTiersRequest {
            upload: scope.into(),
            checks_objects: !self.connection.lock().points.iter().any(is_complete),
        };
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
                if reports
                    .partitions
                    .get(&key)
                    .is_none_or(|it| (it.index, !it.is_behind) < (report.index, !report.is_behind))
                {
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
        let uploads = if request.upload() == UploadScope::Nothing {
            Duration::ZERO
        } else {
            UPLOAD_TIMEOUT
        };
        let mut client = self.connect(node).await?;
        let asking = client.report_tiers(request);
        let response = timeout_at(Instant::now() + uploads + CALL_TIMEOUT, asking).await;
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

    pub(crate) async fn verify(
        &self,
        request: VerifyBucketRequest,
    ) -> Result<VerifyBucketResponse, BrokerError> {
        let bucket = self.bucket()?;
        if request.topic.is_empty() {
            return verify_points(&*bucket, request.from_offset)
                .await
                .map_err(broker_error);
        }
        let key = self.node.partition_key(&request.topic, request.partition)?;
        self.node.try_on_leader(key, Verify(self, request)).await
    }

    pub(crate) async fn verify_here(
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

/// Uploads the records that the log has at present, unless a transaction among them stays open.
/// Returns the list and the end of these records.
async fn upload_to_end(
    partition: &Partition,
    checks_objects: bool,
    turns: &Semaphore,
) -> Result<(Arc<RemoteLog>, Offset), RemoteError> {
    let turn = turns.acquire().await;
    // A deposed leader would lack records. The end includes those acknowledged with `acks=1`.
    partition.confirmed_high_watermark().await?;
    if checks_objects {
        partition.find_missing_objects(Duration::ZERO).await?;
    }
    let end = partition.end_offset();
    drop(turn);
    partition.wait_until_stable(end, TRANSACTION_TIMEOUT).await;
    let _turn = turns.acquire().await;
    Ok((partition.upload().await?, end))
}

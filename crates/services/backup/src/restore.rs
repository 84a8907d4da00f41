//! Turns a restore point into one change of the metadata.

use std::{collections::HashMap, sync::Arc};

use quipu_bucket::{PointName, list_points, partition_lists, write_owner};
use quipu_metadata::{
    Author, BrokerError, BucketConfig, ClusterConfig, FEATURE_LEVEL, MetadataImage,
    SQS_TOPIC_LABEL, is_push_setting, stream_state_key, validate_change,
};
use quipu_model::{
    PartitionId, PartitionKey, RemoteConfig, TimestampMs, TopicId, TopicName, acl::Principal,
};
use quipu_proto::{
    internal::v1::{
        ClusterConfigChanged, MetadataRecord, Records, RestorePoint, TopicPoint, TopicRestore,
        metadata_record::Record,
    },
    peer::v1::{RestoreTopics, RestoredTopic, change_request::Change},
    v1::{RestoreCluster, RestoreRequest, RestoreResponse, RestoreTopic, restore_request::Scope},
};
use quipu_remote::Bucket;
use uuid::Uuid;

use super::{
    LiveOwner, Tiering,
    audit::lacking_notes,
    broker_error,
    choice::{Choice, choose_point},
    claim::Proof,
    losses::recoverable_topics,
    read_whole, refused,
    roles::{deleted_owner, topics_of_owner, without_owner},
    status::PAUSED_NOTE,
    summary, topic_id,
};

/// Maps the ids of topics between a restore point and the restored cluster, in both directions.
/// New ids show an exporter or a client that offsets after the point have other records.
#[derive(Clone, Copy, Debug)]
pub(super) struct IdMask(pub(super) TopicId);

impl IdMask {
    /// The bits of the UUID's version and variant are 0, because they have a meaning.
    fn random() -> Self {
        let mut bytes = Uuid::new_v4().into_bytes();
        (bytes[6], bytes[8]) = (bytes[6] & 0x0f, bytes[8] & 0x3f);
        Self(TopicId::from_bytes(bytes))
    }

    pub(super) fn apply(self, id: TopicId) -> TopicId {
        let fixed = [
            MetadataImage::OFFSETS_TOPIC_ID,
            MetadataImage::AMQP_TOPIC_ID,
            MetadataImage::KEYS_TOPIC_ID,
            MetadataImage::SCHEMAS_TOPIC_ID,
        ];
        match fixed.contains(&id) {
            true => id,
            false => TopicId::from_bytes(std::array::from_fn(|at| {
                id.as_bytes()[at] ^ self.0.as_bytes()[at]
            })),
        }
    }

    fn apply_to_setting(self, (name, value): (String, String)) -> (String, String) {
        // Without a stored role, this label shows that SQS owns a topic.
        match name == SQS_TOPIC_LABEL {
            true => (name, self.apply_to_name(&value)),
            false => (self.apply_to_name(&name), value),
        }
    }

    /// Some names of topics and of settings end with the id of a topic.
    fn apply_to_name(self, name: &str) -> String {
        let parts = name
            .len()
            .checked_sub(uuid::fmt::Hyphenated::LENGTH)
            .and_then(|at| name.split_at_checked(at));
        match parts.and_then(|(prefix, id)| Some((prefix, TopicId::parse(id)?))) {
            Some((prefix, id)) => format!("{prefix}{}", self.apply(id)),
            None => name.to_owned(),
        }
    }
}

struct Plan {
    point: PointName,
    mask: IdMask,
    now: TimestampMs,
    change: RestoreTopics,
    /// The topics as the point has them.
    sources: Vec<TopicPoint>,
    response: RestoreResponse,
}

impl Tiering {
    pub async fn restore(
        &self,
        request: RestoreRequest,
        live_owner: LiveOwner,
        author: Author<'_>,
    ) -> Result<RestoreResponse, BrokerError> {
        let at = request.at_ms.map(TimestampMs::new);
        let (mut plan, bucket) = match &request.scope {
            Some(Scope::Cluster(scope)) => {
                let bucket = self.buckets.open(&scope.url).map_err(broker_error)?;
                (self.plan_cluster(&*bucket, scope, at).await?, bucket)
            }
            Some(Scope::Topic(scope)) => (self.plan_topic(scope, at).await?, self.bucket()?),
            None => return Err(refused("the request names neither a cluster nor a topic")),
        };
        let change = Change::RestoreTopics(plan.change);
        validate_change(&self.node.metadata.image(), change.clone())?;
        if request.dry_run {
            let lacking = lacking_notes(&*bucket, &plan.point, &plan.sources).await;
            plan.response.notes.extend(lacking);
            return Ok(plan.response);
        }
        if matches!(&request.scope, Some(Scope::Cluster(it)) if it.take_over) {
            let advice = "for a drill, leave out --take-over; to replace that cluster, stop its clients, run `quipu remote save` there, and stop it";
            self.check_take_over(&*bucket, live_owner, advice).await?;
            // A client can have created a topic during the wait.
            validate_change(&self.node.metadata.image(), change.clone())?;
            write_owner(&*bucket, self.cluster_id()?)
                .await
                .map_err(broker_error)?;
        }
        // The start of thousands of partitions can take longer than a request may.
        let offset = self
            .node
            .controller()?
            .change_or_forward(change, 0, author)
            .await?
            .offset;
        let _ = self
            .node
            .metadata
            .applied()
            .wait_for(|applied| *applied >= offset)
            .await;
        Ok(plan.response)
    }

    /// Returns the topic of the queue or the stream with a name, which can have been deleted.
    async fn topic_of(&self, name: &str, at: Option<TimestampMs>) -> Result<String, BrokerError> {
        let Err(invalid) = TopicName::new(name) else {
            return Ok(name.to_owned());
        };
        let bucket = self.writable_bucket(Proof::Routine).await?;
        for point in points_until(&*bucket, at).await?.iter().rev() {
            match topics_of_owner(name, &read_point(&*bucket, point).await?).as_slice() {
                [] => {}
                [topic] => return Ok(topic.clone()),
                several => {
                    let topics = several.join(" or ");
                    return Err(refused(format!(
                        "several queues or streams have the name {name:?}: use the topic {topics}"
                    )));
                }
            }
        }
        Err(invalid.into())
    }

    async fn plan_topic(
        &self,
        scope: &RestoreTopic,
        at: Option<TimestampMs>,
    ) -> Result<Plan, BrokerError> {
        let scope = &RestoreTopic {
            name: self.topic_of(&scope.name, at).await?,
            new_name: scope.new_name.clone(),
        };
        let new_name = TopicName::new(if scope.new_name.is_empty() {
            &scope.name
        } else {
            &scope.new_name
        })?;
        let old_name = TopicName::new(&scope.name)?;
        if let Some(name) = [&old_name, &new_name]
            .into_iter()
            .find(|it| it.is_internal() || it.is_schedule_topic())
        {
            return Err(refused(format!(
                "topic {name} is internal: only the restore of a cluster has it"
            )));
        }
        let bucket = self.writable_bucket(Proof::Routine).await?;
        let points = points_until(&*bucket, at).await?;
        for &name in points.iter().rev() {
            let point = read_point(&*bucket, &name).await?;
            if let Some(topic) = point.topics.iter().find(|it| it.name == scope.name) {
                let mut plan = Plan::new(name, self.node.now());
                plan.add(&without_owner(topic, &point), new_name.to_string(), true)?;
                if let Some(restored) = plan
                    .change
                    .topics
                    .last_mut()
                    .filter(|_| new_name == old_name)
                {
                    restored.role = deleted_owner(topic, &point);
                }
                if let Some(ledger) = ledger_of(topic, &point) {
                    plan.add(ledger, plan.mask.apply_to_name(&ledger.name), true)?;
                }
                plan.response
                    .notes
                    .push("the topic has no committed offsets, queues or schedules".to_owned());
                if at.is_none() {
                    let image = self.node.metadata.image();
                    let recoverable = recoverable_topics(&image, &*bucket, &points).await;
                    plan.response
                        .notes
                        .extend(recoverable.unwrap_or_default().remove(&scope.name));
                    let earlier = predecessor_note(&*bucket, &points, name, topic).await;
                    plan.response.notes.extend(earlier);
                }
                return Ok(plan);
            }
        }
        let until = if at.is_some() { " up to that time" } else { "" };
        Err(refused(format!(
            "no restore point{until} has the topic {old_name}: check its name and `quipu remote status`"
        )))
    }

    async fn plan_cluster(
        &self,
        bucket: &dyn Bucket,
        scope: &RestoreCluster,
        at: Option<TimestampMs>,
    ) -> Result<Plan, BrokerError> {
        let image = self.node.metadata.image();
        if let Some(url) = &image.cluster_config.bucket.url {
            return Err(refused(format!(
                "only a new cluster can be restored, but this one has the bucket {url}: use `quipu topic restore`, or restore into other, new nodes that have no --bucket"
            )));
        }
        let points = points_until(bucket, at).await?;
        let Choice { name, note } = choose_point(&points, at)?;
        let point = read_point(bucket, &name).await?;
        let mut plan = Plan::new(name, self.node.now());
        plan.response.notes.extend(note);
        let mut has_deliveries = false;
        for topic in &point.topics {
            let name = TopicName::new(&topic.name)?;
            has_deliveries |= name.is_schedule_topic();
            if topic.name == MetadataImage::KEYS_TOPIC {
                let note = "the point also has the Redis keyspace: jobs that were taken after it run again";
                plan.response.notes.push(note.to_owned());
            }
            let has_id = name.is_schedule_topic() || name.is_internal();
            plan.add(
                topic,
                if has_id {
                    plan.mask.apply_to_name(&topic.name)
                } else {
                    topic.name.clone()
                },
                false,
            )?;
        }
        let secrets = self.secrets(&point, scope, &mut plan.response.notes)?;
        let (mut records, mut config) = (Vec::new(), HashMap::new());
        for record in point
            .settings
            .into_iter()
            .chain(secrets)
            .flat_map(|it| it.records)
            .filter_map(|it| it.record)
        {
            match record {
                Record::ClusterConfigChanged(changed) => config = changed.config,
                // The operator is signed in as a user of the new cluster.
                Record::UserChanged(user) if has_user(&image, &user.name) => {}
                Record::GroupConfigChanged(mut group) => {
                    has_deliveries |= group.config.keys().any(|it| is_push_setting(it));
                    group.config = group
                        .config
                        .into_iter()
                        .map(|setting| plan.mask.apply_to_setting(setting))
                        .collect();
                    records.push(Record::GroupConfigChanged(group));
                }
                Record::TopicRoleChanged(mut role) => {
                    let id = plan.mask.apply(topic_id(&role.topic_id));
                    role.topic_id = id.as_bytes().to_vec().into();
                    records.push(Record::TopicRoleChanged(role));
                }
                Record::UserChanged(_)
                | Record::MirrorChanged(_)
                | Record::AclsChanged(_)
                | Record::UserQuotaChanged(_)
                | Record::RequestQuotaChanged(_)
                | Record::ConnectionQuotaChanged(_) => records.push(record),
                _ => {
                    return Err(refused(format!(
                        "the restore point {} has a record that is not a setting",
                        name.path()
                    )));
                }
            }
        }
        let own = settings_that_stay(&config, &image, &mut plan.response.notes);
        let config = cluster_config(config, own, &image, scope, has_deliveries);
        records.insert(
            0,
            Record::ClusterConfigChanged(ClusterConfigChanged { config }),
        );
        let records = records
            .into_iter()
            .map(|it| MetadataRecord { record: Some(it) });
        plan.change.settings = Some(Records {
            records: records.collect(),
        });
        plan.response
            .notes
            .extend(has_deliveries.then(|| PAUSED_NOTE.to_owned()));
        if !scope.take_over {
            plan.response.notes.push("this is a drill: the cluster changes nothing in the bucket and has no backup, and it cannot take over later; if the old cluster is gone, restore with --take-over instead".to_owned());
        }
        Ok(plan)
    }

    fn secrets(
        &self,
        point: &RestorePoint,
        scope: &RestoreCluster,
        notes: &mut Vec<String>,
    ) -> Result<Option<Records>, BrokerError> {
        let has_secrets = !point.encrypted_secrets.is_empty();
        if point.lacks_secrets || (has_secrets && scope.without_secrets) {
            notes.push(
                "users and push subscriptions are not restored: create them again, or select a point that was taken with a key".to_owned(),
            );
        }
        if !has_secrets || scope.without_secrets {
            return Ok(None);
        }
        let decrypted = self
            .key
            .as_ref()
            .and_then(|key| key.decrypt(&point.encrypted_secrets));
        decrypted.map(Some).ok_or_else(|| {
            let cause = if self.key.is_some() { "another key" } else { "no key" };
            refused(format!("the users and push subscriptions in the restore point are encrypted, and this node has {cause}: start the nodes with the --bucket-key-file of the old cluster, or use --without-secrets"))
        })
    }

    /// Returns the point from which partitions are filled.
    pub(super) async fn source(
        &self,
        path: &str,
    ) -> Result<(PointName, Arc<RestorePoint>), BrokerError> {
        let name = PointName::parse(path)
            .ok_or_else(|| refused("the name of the restore point is invalid"))?;
        let mut source = self.source.lock().await;
        if let Some(known) = source.as_ref().filter(|it| it.0 == name) {
            return Ok(known.clone());
        }
        let point = Arc::new(read_point(&*self.bucket()?, &name).await?);
        Ok(source.insert((name, point)).clone())
    }
}

impl Plan {
    fn new(point: PointName, now: TimestampMs) -> Self {
        let behind = point.partitions_behind;
        let notes = (behind > 0).then(|| format!("{behind} partition(s) of the cluster had no leader or no complete upload at that time, and have older records"));
        let response = RestoreResponse {
            point: Some(summary(&point)),
            notes: Vec::from_iter(notes),
            ..RestoreResponse::default()
        };
        Self {
            point,
            mask: IdMask::random(),
            now,
            change: RestoreTopics::default(),
            sources: Vec::new(),
            response,
        }
    }

    fn add(&mut self, topic: &TopicPoint, name: String, copies: bool) -> Result<(), BrokerError> {
        let lists = partition_lists(&self.point, topic).map_err(broker_error)?;
        self.response.topics += u32::from(
            !TopicName::new(&name).is_ok_and(|it| it.is_internal() || it.is_schedule_topic()),
        );
        if !RemoteConfig::new(&topic.settings, false).is_uploaded {
            self.response.notes.push(format!(
                "topic {} has remote.log.copy.disable=true, so the point lacks its newer records",
                topic.name
            ));
        }
        self.sources.push(topic.clone());
        self.response.partitions += lists.len() as u32;
        self.response.bytes += lists.iter().map(|it| it.data_bytes()).sum::<u64>();
        self.change.topics.push(RestoredTopic {
            name,
            topic_id: self
                .mask
                .apply(topic_id(&topic.topic_id))
                .as_bytes()
                .to_vec()
                .into(),
            settings: topic.settings.clone(),
            replication_factor: topic.replication_factor,
            replica_choice: topic.replica_choice,
            earlier_partition_counts: topic.earlier_partition_counts.clone(),
            role: None,
            restore: Some(TopicRestore {
                point: self.point.path(),
                id_mask: self.mask.0.as_bytes().to_vec().into(),
                copies,
                ends: lists.iter().map(|it| it.end().get()).collect(),
                time_ms: self.now.get(),
                gaps: topic.gaps.clone(),
                ..TopicRestore::default()
            }),
        });
        Ok(())
    }
}

/// Returns the state of a Redis stream, which says which of its entries are deleted.
fn ledger_of<'a>(topic: &TopicPoint, point: &'a RestorePoint) -> Option<&'a TopicPoint> {
    let state = stream_state_key(PartitionKey {
        topic: topic_id(&topic.topic_id),
        partition: PartitionId::new(0),
    });
    let mut topics = point.topics.iter();
    topics.find(|it| topic_id(&it.topic_id) == state.topic)
}

fn has_user(image: &MetadataImage, name: &str) -> bool {
    Principal::user(name).is_ok_and(|it| image.policy.user(&it).is_some())
}

/// Returns the settings of the new cluster, except those that would delete restored records.
fn settings_that_stay(
    saved: &HashMap<String, String>,
    image: &MetadataImage,
    notes: &mut Vec<String>,
) -> HashMap<String, String> {
    let limit = |value: &str| value.trim().parse().unwrap_or(u64::MAX);
    let mut own = image.cluster_config.given().clone();
    for default in ClusterConfig::default().list() {
        let (name, before) = (
            default.name,
            saved.get(default.name).unwrap_or(&default.value),
        );
        let of_compaction = [
            "log.cleaner.min.compaction.lag.ms",
            "log.cleaner.delete.retention.ms",
        ];
        if (name.starts_with("log.retention.") || of_compaction.contains(&name))
            && own.get(name).is_some_and(|it| limit(it) < limit(before))
        {
            own.remove(name);
            notes.push(format!("{name} becomes {before} as in the restore point, because the limit of this cluster would delete records"));
        }
    }
    own
}

/// The `own` settings of the new cluster have priority.
fn cluster_config(
    mut config: HashMap<String, String>,
    own: HashMap<String, String>,
    image: &MetadataImage,
    scope: &RestoreCluster,
    has_deliveries: bool,
) -> HashMap<String, String> {
    let fits = |factor: &String| {
        factor
            .parse()
            .is_ok_and(|it: usize| it <= image.nodes.len())
    };
    config.retain(|name, value| name != "default.replication.factor" || fits(value));
    config.remove(BucketConfig::SKIP_MISSING);
    config.extend(own);
    config.insert(BucketConfig::URL.to_owned(), scope.url.clone());
    for (name, is_on) in [
        (BucketConfig::READ_ONLY, !scope.take_over),
        (BucketConfig::DELIVERY_PAUSED, has_deliveries),
    ] {
        config.remove(name);
        config.extend(is_on.then(|| (name.to_owned(), "true".to_owned())));
    }
    config
}

/// Returns at least one point, the oldest first.
async fn points_until(
    bucket: &dyn Bucket,
    at: Option<TimestampMs>,
) -> Result<Vec<PointName>, BrokerError> {
    let mut points = list_points(bucket).await.map_err(broker_error)?;
    let oldest = points
        .first()
        .map(|it| it.time.to_rfc3339().unwrap_or_default());
    let oldest = oldest.ok_or_else(|| {
        refused("the bucket has no restore points: check its URL, which includes the prefix")
    })?;
    points.retain(|it| at.is_none_or(|at| it.time <= at));
    match points.is_empty() {
        true => Err(refused(format!(
            "the oldest restore point is from {oldest}: use a later time"
        ))),
        false => Ok(points),
    }
}

/// Names the newest point with an earlier topic of this name, which the operator may have meant.
/// A point that cannot be read has usually just expired.
async fn predecessor_note(
    bucket: &dyn Bucket,
    points: &[PointName],
    chosen: PointName,
    topic: &TopicPoint,
) -> Option<String> {
    let id_in = async |point: &PointName| {
        let mut topics = point.read(bucket).await.ok()?.topics.into_iter();
        Some(topics.find(|it| it.name == topic.name)?.topic_id)
    };
    // The restore of a cluster gives each topic a new id.
    let is_earlier = |it: &PointName| it.cluster == chosen.cluster && it.time < chosen.time;
    let earlier: Vec<_> = points.iter().copied().filter(is_earlier).collect();
    if id_in(earlier.first()?).await.as_ref() == Some(&topic.topic_id) {
        return None;
    }
    for point in earlier.iter().rev() {
        if id_in(point).await.is_some_and(|it| it != topic.topic_id) {
            let (name, time) = (&topic.name, point.time.to_rfc3339().unwrap_or_default());
            return Some(format!(
                "topic {name} was deleted and created again, and this point has the new one: `--at {time}` restores the old one until that point expires"
            ));
        }
    }
    None
}

async fn read_point(bucket: &dyn Bucket, name: &PointName) -> Result<RestorePoint, BrokerError> {
    let advise = |error| refused(format!("{error}; --at selects an earlier restore point"));
    let point = read_whole(bucket, name).await.map_err(advise)?;
    match point.feature_level <= FEATURE_LEVEL {
        true => Ok(point),
        false => Err(refused(format!(
            "a newer version has written the restore point {}: upgrade the nodes",
            name.path()
        ))),
    }
}

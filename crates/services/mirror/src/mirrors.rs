//! The requests about mirrors, and the owner of their tasks.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use prometheus_client::registry::Registry;
use quipu_metadata::{Author, BrokerError, validate_change};
use quipu_model::TopicName;
use quipu_proto::{
    internal::v1::Mirror,
    peer::v1::{
        AlterMirror, MirrorCall, MirrorReply, Reconfiguration, alter_mirror::Step,
        change_request::Change, mirror_call::Call, mirrors_server,
    },
    v1::{
        ChangeMirrorRequest, CreateMirrorRequest, FetchLateRecordsRequest,
        FetchLateRecordsResponse, MirrorAccess, MirrorOptions, MirrorPlan, MirrorSource,
        MirrorSpec, MirrorState, MirrorStatus, Plan, PromotionReview, ReconfigureMirrorRequest,
        ReviewPromotionRequest, VerifyMirrorRequest, VerifyMirrorResponse,
        change_mirror_request::Action,
    },
};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use crate::{
    board::Notes,
    host::{Host, Known, MirrorParts, invalid},
    metrics::MirrorMetrics,
    offsets, peer,
    plan::plan,
    puller::pull,
    repeats,
    review::review,
    selection::{Choice, MAX_AWAITED_TOPICS, Selection, check_commas},
    source::SourceOpener,
    status::status,
    steward::tend,
    translation,
};

const MAX_NAME_BYTES: usize = 64;
/// The interval at which a node with mirrors checks whether it has become the controller.
const CONTROLLER_INTERVAL: Duration = Duration::from_millis(500);
/// A status must be available without a controller.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The mirrors of a cluster, as one node serves them. Clones share their state.
#[derive(Clone, Debug)]
pub struct Mirrors(Arc<Host>);

impl Mirrors {
    pub fn new(parts: MirrorParts, registry: &mut Registry) -> Self {
        let host = Arc::new(Host::new(parts));
        registry.register_collector(Box::new(MirrorMetrics(Arc::clone(&host))));
        Self(host)
    }

    /// Lets the node reach sources. Only the first call has an effect.
    pub fn set_sources(&self, opener: Arc<dyn SourceOpener>) {
        drop(self.0.opener.set(opener));
    }

    /// Runs the tasks of all mirrors until the future is dropped.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // The replay of the metadata passes mirrors that are long gone.
            drop(self.0.node.ready.subscribe().wait_for(|it| *it).await);
            let renewing = async {
                loop {
                    sleep(offsets::RENEWAL_INTERVAL).await;
                    if !self.0.node.metadata.image().mirrors.is_empty() {
                        offsets::renew(&self.0).await;
                    }
                }
            };
            tokio::join!(self.supervise(), renewing);
        })
    }

    async fn supervise(&self) {
        let (host, mut applied) = (&self.0, self.0.node.metadata.applied());
        let spawn =
            |name, task| AbortOnDropHandle::new(tokio::spawn(host.node.tasks.own(name, task)));
        let (mut pullers, mut stewards) = (BTreeMap::new(), BTreeMap::new());
        loop {
            applied.mark_unchanged();
            let (mirrors, is_controller) = (
                Arc::clone(&host.node.metadata.image().mirrors),
                host.is_controller(),
            );
            let exists = |id: &u64| mirrors.values().any(|it| it.id == *id);
            pullers.retain(|id, _| exists(id));
            stewards.retain(|id, _| is_controller && exists(id));
            host.boards.lock().retain(|id, _| exists(id));
            for mirror in mirrors.values() {
                let board = Arc::clone(host.boards.lock().entry(mirror.id).or_default());
                pullers.entry(mirror.id).or_insert_with(|| {
                    spawn(
                        "puller of a mirror",
                        Box::pin(pull(
                            Arc::clone(host),
                            Arc::clone(&board),
                            Known::new(mirror),
                        )),
                    )
                });
                if is_controller {
                    stewards.entry(mirror.id).or_insert_with(|| {
                        spawn(
                            "steward of a mirror",
                            Box::pin(tend(Arc::clone(host), board, Known::new(mirror))),
                        )
                    });
                } else {
                    *board.notes.lock() = Notes::default();
                }
            }
            tokio::select! {
                biased;
                changed = applied.changed() => if changed.is_err() {
                    return;
                },
                () = sleep(CONTROLLER_INTERVAL), if !mirrors.is_empty() => {}
            }
        }
    }

    /// Checks a mirror against its source, and creates it with its topics unless it is a dry run.
    ///
    /// # Errors
    /// Returns an error if the source refuses a request, or if a topic cannot be copied.
    pub fn create<'a>(
        &'a self,
        request: CreateMirrorRequest,
        author: Author<'a>,
    ) -> BoxFuture<'a, Result<MirrorPlan, BrokerError>> {
        Box::pin(async move {
            let (host, spec) = (&*self.0, request.spec.unwrap_or_default());
            let MirrorOptions { access, start } = request.options.unwrap_or_default();
            check_spec(&spec)?;
            let (name, id) = (spec.name.clone(), rand::random());
            let mut stored = Mirror {
                id,
                spec: Some(spec),
                state: MirrorState::Mirroring.into(),
                skips_broker_topics: true,
                access: access.filter(|it| *it != MirrorAccess::default()),
                ..Mirror::default()
            };
            let (mirror, step) = (
                Known::new(&Arc::new(stored.clone())),
                Some(Step::Create(stored.clone())),
            );
            host.catch_up().await?;
            validate_change(
                &host.node.metadata.image(),
                Change::AlterMirror(AlterMirror { name, id, step }),
            )?;
            let (mut plan, topics) = plan(host, &mirror, start).await?;
            if request.dry_run {
                return Ok(plan);
            }
            if let Some(topic) = plan.topics.iter().find(|it| !it.refusal.is_empty()) {
                return Err(invalid(format!(
                    "topic {} cannot be copied: {}",
                    topic.name, topic.refusal
                )));
            }
            stored.source_cluster_id.clone_from(&plan.source_cluster_id);
            let names = topics.iter().map(|it| it.name.clone());
            stored.awaited = names.take(MAX_AWAITED_TOPICS).collect();
            host.alter(&mirror, Step::Create(stored), author).await?;
            // No local schema may take an id of the source once this request has returned.
            if mirror.registry().is_some()
                && let Err(error) = host.parts.schemas.set_following(true).await
            {
                plan.notes
                    .push(format!("the registry gets the mode IMPORT later: {error}"));
            }
            // The steward creates the topics that this request does not.
            let refused = translation::store(host, &mirror, topics).await;
            plan.notes.extend(
                refused.unwrap_or_else(|it| vec![format!("some topics are created later: {it}")]),
            );
            Ok(plan)
        })
    }

    /// Describes one mirror, or all if the name is empty.
    ///
    /// # Errors
    /// Returns an error if the mirror does not exist.
    pub fn describe<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Vec<MirrorStatus>, BrokerError>> {
        Box::pin(async move {
            let mirrors = match name {
                "" => self
                    .0
                    .node
                    .metadata
                    .image()
                    .mirrors
                    .values()
                    .map(Known::new)
                    .collect(),
                _ => {
                    drop(timeout(CATCH_UP_TIMEOUT, self.0.catch_up()).await);
                    vec![self.0.mirror(name)?]
                }
            };
            Ok(join_all(mirrors.into_iter().map(|it| status(&self.0, it))).await)
        })
    }

    /// Pauses, resumes or deletes a mirror, or starts its promotion or its failover.
    ///
    /// # Errors
    /// Returns an error if the mirror does not exist, or if its state does not allow the change.
    pub fn change<'a>(
        &'a self,
        mut request: ChangeMirrorRequest,
        author: Author<'a>,
    ) -> BoxFuture<'a, Result<MirrorStatus, BrokerError>> {
        Box::pin(async move {
            let host = &*self.0;
            host.catch_up().await?;
            let mirror = host.mirror(&request.name)?;
            if let Some(source) = &mut request.source {
                keep_registry(source, &mirror)?;
                let moved = mirror.reconfigured(&ReconfigureMirrorRequest {
                    source: Some(source.clone()),
                    ..ReconfigureMirrorRequest::default()
                });
                mirror.catalog(&*host.open(&moved, "")?).await?;
            }
            if request.action() != Action::Delete {
                host.alter(&mirror, Step::Command(request), author).await?;
                host.node.propagate().await;
                return Ok(status(host, mirror).await);
            }
            let last = status(host, mirror.clone()).await;
            host.alter(&mirror, Step::Command(request), author).await?;
            host.node.propagate().await;
            host.release_registry(&mirror).await.map_err(|error| {
                invalid(format!("the mirror is deleted, but the schema registry may still have the mode IMPORT ({error}): give it the mode READWRITE"))
            })?;
            Ok(last)
        })
    }

    /// Changes what a mirror selects, or its login.
    ///
    /// # Errors
    /// Returns an error if a pattern is invalid, if the source refuses the login, or if a copy
    /// would be left out without leave to delete it.
    pub fn reconfigure<'a>(
        &'a self,
        mut request: ReconfigureMirrorRequest,
        author: Author<'a>,
    ) -> BoxFuture<'a, Result<MirrorStatus, BrokerError>> {
        Box::pin(async move {
            let host = &*self.0;
            host.catch_up().await?;
            let mirror = host.mirror(&request.name)?;
            if let Some(source) = &mut request.source {
                keep_registry(source, &mirror)?;
            }
            let mut patterns = request.topics.iter().chain(&request.excluded_topics);
            patterns.try_for_each(|it| check_commas(it))?;
            let after = mirror.reconfigured(&request);
            let selection = Selection::new(&after)?;
            // An operator can narrow the selection while the source is away.
            let adds_acls = request.copies_acls == Some(true);
            if request.source.is_some() || adds_acls {
                let source = host.open(&after, "")?;
                mirror.catalog(&*source).await?;
                if adds_acls {
                    source.acls().await?;
                }
            }
            let image = host.node.metadata.image();
            let copies = image.mirrored_topics(&request.name).into_iter();
            let names = copies.map(|it| it.0.name.to_string());
            let step = Step::Reconfigure(Reconfiguration {
                dropped_topics: names
                    .filter(|it| selection.choice(it) != Choice::Copied)
                    .collect(),
                request: Some(request),
            });
            host.alter(&mirror, step, author).await?;
            host.node.propagate().await;
            Ok(status(host, mirror).await)
        })
    }

    /// Returns the plan of a promotion, whose losses are the messages that it would repeat.
    ///
    /// # Errors
    /// Returns an error if the mirror does not exist, or if its state does not allow a promotion.
    pub fn plan_promotion(
        &self,
        command: ChangeMirrorRequest,
    ) -> BoxFuture<'_, Result<Plan, BrokerError>> {
        Box::pin(async move {
            self.0.catch_up().await?;
            repeats::plan(&self.0, &self.0.mirror(&command.name)?, command).await
        })
    }

    /// Lists what will not continue after a promotion as it was.
    ///
    /// # Errors
    /// Returns an error if the mirror lacks a topic of the request, or if the source is away.
    pub fn review(
        &self,
        request: ReviewPromotionRequest,
    ) -> BoxFuture<'_, Result<PromotionReview, BrokerError>> {
        Box::pin(async move {
            self.0.catch_up().await?;
            review(&self.0, &self.0.mirror(&request.name)?, &request.topics).await
        })
    }

    /// Lets the leader of a partition append some of the records that came after the promotion.
    ///
    /// # Errors
    /// Returns an error if the partition is not promoted, or if a side does not answer.
    pub fn fetch_late(
        &self,
        request: FetchLateRecordsRequest,
    ) -> BoxFuture<'_, Result<FetchLateRecordsResponse, BrokerError>> {
        Box::pin(async move {
            let key = self
                .0
                .node
                .partition_key(&request.topic, request.partition)?;
            let reply = peer::on_leader(&self.0, key, Call::FetchLate(request)).await?;
            Ok(reply.fetched.unwrap_or_default())
        })
    }

    /// Lets the leader of a partition compare some of its records with the source.
    ///
    /// # Errors
    /// Returns an error if the mirror has no such partition, or if a side does not answer.
    pub fn verify(
        &self,
        request: VerifyMirrorRequest,
    ) -> BoxFuture<'_, Result<VerifyMirrorResponse, BrokerError>> {
        Box::pin(async move {
            let key = self
                .0
                .node
                .partition_key(&request.topic, request.partition)?;
            let reply = peer::on_leader(&self.0, key, Call::Verify(request)).await?;
            Ok(reply.verified.unwrap_or_default())
        })
    }
}

fn check_spec(spec: &MirrorSpec) -> Result<(), BrokerError> {
    if spec.name.len() > MAX_NAME_BYTES
        || spec.name.starts_with('-')
        || TopicName::new(&spec.name).is_err()
    {
        return Err(invalid(format!(
            "the name of a mirror has 1 to {MAX_NAME_BYTES} letters, digits, dots, underscores and hyphens, and no hyphen at its start"
        )));
    }
    check_commas(&spec.topics)?;
    check_commas(&spec.excluded_topics)?;
    spec.source.as_ref().map_or(Ok(()), check_addresses)
}

/// A status shows the addresses.
fn check_addresses(source: &MirrorSource) -> Result<(), BrokerError> {
    let mut addresses = source.addresses.iter().chain([&source.registry_url]);
    match addresses.any(|it| it.contains(['@', '?'])) {
        true => Err(invalid(
            "an address of the source has credentials or a query: give the user and the password separately",
        )),
        false => Ok(()),
    }
}

/// New credentials for the brokers do not end the copy of schemas.
fn keep_registry(source: &mut MirrorSource, mirror: &Known) -> Result<(), BrokerError> {
    if let Some(old) = mirror.registry().filter(|_| source.registry_url.is_empty()) {
        source.registry_url.clone_from(&old.registry_url);
        source.registry_user.clone_from(&old.registry_user);
        source.secrets.get_or_insert_default().registry_password =
            old.secrets.clone().unwrap_or_default().registry_password;
    }
    check_addresses(source)
}

impl mirrors_server::Mirrors for Mirrors {
    async fn ask(&self, request: Request<MirrorCall>) -> Result<Response<MirrorReply>, Status> {
        let call = request.into_inner().call;
        let call = call.ok_or_else(|| Status::unimplemented("this node does not know the call"))?;
        let reply = peer::perform(&self.0, call).await;
        Ok(Response::new(reply.unwrap_or_else(|error| MirrorReply {
            error: Some(error.into()),
            ..MirrorReply::default()
        })))
    }
}

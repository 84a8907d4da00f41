//! The registry as one node sees it.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_metadata::{BrokerError, Reason};
use quipu_node::{CatalogCopy, CatalogRequest, Node, RunningReplica};
use quipu_proto::{
    internal::v1::StoredVersion,
    peer::v1::{
        RemoveVersions, SchemaCommand, SyncSchemasRequest, SyncSchemasResponse,
        schema_catalog_server, schema_command::Kind as Command,
    },
    v1::{
        ConfigureSchemasRequest, ConfigureSchemasResponse, DeleteSchemasRequest,
        DeleteSchemasResponse,
    },
};
use quipu_storage::Store;
use tokio::{
    sync::{Mutex, Semaphore},
    time::{Instant, timeout},
};
use tonic::{Request, Response, Status};

use crate::{
    catalog::SchemaCatalog,
    error::{Result, SchemaCode},
    ids::History,
    plan::outdated,
    registry::{LATEST, Registry},
    settings,
};

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(12);
/// Bounds the processor time and the memory of the parsers.
const MAX_PARSERS: usize = 2;

/// The schema registry of a node. Its callers have checked the rights of their clients.
#[derive(Debug)]
pub struct Schemas {
    pub(crate) node: Arc<Node>,
    store: Arc<Store>,
    pub(crate) copy: CatalogCopy<SchemaCatalog>,
    /// The start of the last catch-up that has succeeded.
    caught_up: Mutex<Option<Instant>>,
    parsers: Arc<Semaphore>,
    /// Registrations for one subject take turns, because each one outdates the checks of others.
    pub(crate) turns: [Mutex<()>; 32],
}

impl Schemas {
    /// The parsers run among the blocking threads of `store`.
    pub fn new(node: Arc<Node>, store: Arc<Store>) -> Self {
        Self {
            copy: CatalogCopy::new(&node),
            node,
            store,
            caught_up: Mutex::default(),
            parsers: Arc::new(Semaphore::new(MAX_PARSERS)),
            turns: Default::default(),
        }
    }

    /// If the replica stores the registry, this node coordinates it while the replica leads.
    pub fn on_replica_started(&self, running: &RunningReplica) {
        let metadata = Arc::clone(&self.node.metadata);
        self.copy
            .on_replica_started(running, move || SchemaCatalog::new(&metadata));
    }

    /// Follows the registry until the future is dropped.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move { self.copy.follow().await })
    }

    /// Brings all changes that were complete before the call to this node. The callers that arrive
    /// during one round trip share the next one.
    pub(crate) fn refresh(&self) -> BoxFuture<'_, Result<()>> {
        let arrived = Instant::now();
        let refreshing = async move {
            self.node.check_ready()?;
            let mut caught_up = self.caught_up.lock().await;
            if *caught_up <= Some(arrived) {
                let started = Instant::now();
                if !self.copy.exists() {
                    self.node.controller()?.catch_up().await?;
                }
                self.copy.refresh().await?;
                *caught_up = Some(started);
            }
            Ok(())
        };
        Box::pin(async move {
            let message = "the coordinator of the schema registry does not answer: check `quipu cluster status`";
            let refreshed = timeout(CATCH_UP_TIMEOUT, refreshing).await;
            refreshed.unwrap_or_else(|_| Err(BrokerError::new(Reason::TimedOut, message).into()))
        })
    }

    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        // The semaphore is never closed. The thread keeps its permit if the caller stops waiting.
        let permit = Arc::clone(&self.parsers).acquire_owned().await;
        let done = quipu_replication::blocking(&self.store, move || (work(), permit).0).await;
        done.map_err(|_| {
            SchemaCode::InvalidSchema
                .error("the parser has failed on this schema: report it as a bug")
        })?
    }

    /// Performs a command that rests on a current copy. Returns whether it had something to change.
    pub(crate) fn execute(&self, command: Command) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let history = History::of(&self.node.metadata.image());
            let is_needed = || {
                self.copy
                    .read()
                    .plan(&command, &history)
                    .map(|it| !it.is_empty())
            };
            if !is_needed()? {
                return Ok(false);
            }
            let kind = Some(command.clone());
            let is_applied = self.copy.execute(SchemaCommand { kind }).await?;
            match is_applied || !is_needed()? {
                true => Ok(is_applied),
                false => Err(outdated()),
            }
        })
    }

    pub fn delete(
        &self,
        request: DeleteSchemasRequest,
    ) -> BoxFuture<'_, Result<DeleteSchemasResponse>> {
        Box::pin(async move {
            self.refresh().await?;
            let (versions, permanent) = (
                versions_to_delete(&self.copy.read(), &request)?,
                request.permanent,
            );
            let numbers = versions.iter().map(|it| it.version).collect();
            self.execute(Command::Remove(RemoveVersions {
                versions,
                permanent,
            }))
            .await?;
            Ok(DeleteSchemasResponse { versions: numbers })
        })
    }

    pub fn configure(
        &self,
        request: ConfigureSchemasRequest,
    ) -> BoxFuture<'_, Result<ConfigureSchemasResponse>> {
        Box::pin(async move {
            self.refresh().await?;
            let subject = request.subject.clone();
            let previous = self.copy.read().own_settings(&subject);
            self.execute(Command::Configure(request)).await?;
            let registry = self.copy.read();
            Ok(ConfigureSchemasResponse {
                own: Some(settings::describe(&registry.own_settings(&subject))),
                effective: Some(registry.effective(&subject).describe()),
                previous: Some(settings::describe(&previous)),
            })
        })
    }

    /// Returns the compatibility level that a subject has itself, as far as this node knows.
    pub fn own_level(&self, subject: &str) -> Option<String> {
        settings::describe(&self.copy.read().own_settings(subject)).compatibility
    }

    /// Leaves out the ids that the source of an import may have given since.
    pub fn skip_ids(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.execute(Command::SkipIds(true)).await.map(drop) })
    }
}

pub(crate) fn versions_to_delete(
    registry: &Registry,
    request: &DeleteSchemasRequest,
) -> Result<Vec<StoredVersion>> {
    let (subject, permanent) = (&request.subject, request.permanent);
    let (versions, what, [deleted, not_deleted]) = match request.version {
        Some(number) => {
            let version = registry.version(subject, number, permanent || number != LATEST)?;
            let what = format!("version {} of subject {subject:?}", version.version);
            (
                vec![version],
                what,
                [SchemaCode::VersionDeleted, SchemaCode::VersionNotDeleted],
            )
        }
        None => {
            registry.version(subject, LATEST, true)?;
            let versions = registry.versions(subject, permanent).collect();
            (
                versions,
                settings::scope(subject),
                [SchemaCode::SubjectDeleted, SchemaCode::SubjectNotDeleted],
            )
        }
    };
    match (permanent, versions.iter().all(|it| it.is_deleted)) {
        (false, true) => Err(deleted.error(format!(
            "{what} is deleted already: a permanent deletion erases it"
        ))),
        (true, false) => Err(not_deleted.error(format!(
            "{what} is not deleted: delete it before the permanent deletion"
        ))),
        _ => Ok(versions.into_iter().cloned().collect()),
    }
}

/// The gRPC service `quipu.peer.v1.SchemaCatalog`.
#[derive(Clone, Debug)]
pub struct SchemasService(pub Arc<Schemas>);

impl schema_catalog_server::SchemaCatalog for SchemasService {
    async fn sync_schemas(
        &self,
        request: Request<SyncSchemasRequest>,
    ) -> std::result::Result<Response<SyncSchemasResponse>, Status> {
        let request = request.into_inner();
        let serving = async {
            // The metadata of a starting node can lack a forced recovery.
            if request.command.is_some() {
                self.0.node.check_ready()?;
            }
            let request = CatalogRequest {
                known: request.known.unwrap_or_default(),
                waits: request.waits,
                command: request.command,
                node: None,
            };
            self.0.copy.serve(request).await
        };
        Ok(Response::new(match serving.await {
            Ok(reply) => SyncSchemasResponse {
                error: None,
                is_refused: reply.is_refused,
                version: Some(reply.version),
                is_complete: reply.is_complete,
                changes: reply.changes,
            },
            Err(error) => SyncSchemasResponse {
                error: Some(error.into()),
                ..SyncSchemasResponse::default()
            },
        }))
    }
}

//! Compares a schema with the versions of its subject, and registers it.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_metadata::{BrokerError, Reason};
use quipu_model::murmur2;
use quipu_proto::{
    internal::v1::{StoredSchema, StoredVersion},
    peer::v1::{AddSchema, schema_command::Kind as Command},
    v1::{
        CheckSchemaRequest, CheckSchemaResponse, RegisterSchemaRequest, RegisterSchemaResponse,
        SchemaVersion,
    },
};
use quipu_schema::{InvalidSchema, Level};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::{
    entries::{MAX_NUMBER, check_subject},
    error::{Result, SchemaCode},
    plan::outdated,
    registry::LATEST,
    schemas::Schemas,
    settings::Mode,
    source::{Candidate, Source},
};

/// The time limit of a registration, including its retries.
const TIMEOUT: Duration = Duration::from_secs(25);
const RETRY_BACKOFF: Duration = Duration::from_millis(2);

impl Schemas {
    /// A schema with an id is imported. That needs the mode `IMPORT`, unless `is_import` is set.
    pub fn register(
        &self,
        request: RegisterSchemaRequest,
    ) -> BoxFuture<'_, Result<RegisterSchemaResponse>> {
        self.register_from(request, "")
    }

    /// `origin` is the registry that a mirror follows, or empty.
    pub(crate) fn register_from<'a>(
        &'a self,
        request: RegisterSchemaRequest,
        origin: &'a str,
    ) -> BoxFuture<'a, Result<RegisterSchemaResponse>> {
        let registering = async move {
            let given = request.schema.unwrap_or_default();
            check_subject(&given.subject)?;
            self.refresh().await?;
            let _turn = self.turns[murmur2(given.subject.as_bytes()) as usize % self.turns.len()]
                .lock()
                .await;
            loop {
                let result = match request.is_import || given.id != 0 {
                    true => self.import(&given, request.is_import, origin).await,
                    false => self.add(&given, request.normalize).await,
                };
                match result {
                    Err(error) if error.cause.reason == Reason::Overloaded => {
                        sleep(RETRY_BACKOFF).await
                    }
                    result => return result,
                }
            }
        };
        Box::pin(async move {
            let message = "the registration has not finished in time: repeat it";
            let registered = timeout(TIMEOUT, registering).await;
            registered
                .unwrap_or_else(|_| Err(BrokerError::indefinite(Reason::TimedOut, message).into()))
        })
    }

    async fn add(&self, given: &SchemaVersion, normalize: bool) -> Result<RegisterSchemaResponse> {
        let subject = &given.subject;
        let effective = self.copy.read().effective(subject);
        let normalize = normalize || effective.normalize;
        let (source, Candidate { schema, flaw }) = self.candidate(given, normalize, false).await?;
        // Read first, so that a concurrent registration of this schema is found, and not compared.
        let predecessors = self.copy.read().predecessors(subject);
        let finding = self.find_version(subject, (&source, &schema), normalize, false);
        if let Some(known) = finding.await? {
            return Ok(RegisterSchemaResponse {
                schema: Some(self.copy.read().describe(&known, true)?),
                is_new: false,
            });
        }
        self.check_flaw(subject, flaw).await?;
        effective.mode.require(&[Mode::ReadWrite], subject)?;
        let level = effective.level;
        let problems = self
            .compare(level, &source, &predecessors)
            .await?
            .join("; ");
        if !problems.is_empty() {
            return Err(SchemaCode::Incompatible.error(format!(
                "the schema is incompatible with subject {subject:?}, which has the level {level}: {problems}"
            )));
        }
        let add = AddSchema {
            subject: subject.clone(),
            schema: Some(schema.clone()),
            compatibility: level.name().to_owned(),
            compared: predecessors.iter().map(|it| it.id).collect(),
            ..AddSchema::default()
        };
        let is_new = self.execute(Command::Add(add)).await?;
        let schema = Some(self.registered(subject, &schema).ok_or_else(outdated)?);
        Ok(RegisterSchemaResponse { schema, is_new })
    }

    /// A subject whose latest version has come from a lax registry must be able to evolve.
    async fn check_flaw(&self, subject: &str, flaw: Option<InvalidSchema>) -> Result<()> {
        let is_strict = self.node.metadata.image().cluster_config.validates_schemas;
        let Some(flaw) = flaw.filter(|_| is_strict) else {
            return Ok(());
        };
        let latest = {
            let registry = self.copy.read();
            let latest = registry.version(subject, LATEST, false);
            latest.and_then(|it| Source::of_id(&registry, it.id)).ok()
        };
        if let Some(latest) = latest
            && self
                .compute(move || Ok(latest.candidate(false)?.flaw.is_some()))
                .await?
        {
            return Ok(());
        }
        Err(flaw.into())
    }

    fn registered(&self, subject: &str, schema: &StoredSchema) -> Option<SchemaVersion> {
        let registry = self.copy.read();
        registry
            .describe(registry.find(subject, schema, false)?, true)
            .ok()
    }

    async fn import(
        &self,
        given: &SchemaVersion,
        in_any_mode: bool,
        origin: &str,
    ) -> Result<RegisterSchemaResponse> {
        let (subject, id) = (&given.subject, given.id);
        if !(1..=MAX_NUMBER).contains(&id) {
            return Err(SchemaCode::InvalidSchema.error(format!(
                "the id {id} cannot be imported: use 1 to {MAX_NUMBER}"
            )));
        }
        let mut schema = StoredSchema {
            id,
            ..self.candidate(given, false, true).await?.1.schema
        };
        let mode = self.copy.read().effective(subject).mode;
        if !in_any_mode && let Err(refusal) = mode.require(&[Mode::Import], subject) {
            // Some clients send a version back as they have received it.
            let known = self.registered(subject, &schema).filter(|it| it.id == id);
            return Ok(RegisterSchemaResponse {
                schema: Some(known.ok_or(refusal)?),
                is_new: false,
            });
        }
        if !given.guid.is_empty() {
            let guid = Uuid::try_parse(&given.guid)
                .map_err(|_| SchemaCode::InvalidSchema.error("the GUID is invalid: use a UUID"))?;
            schema.guid = guid.as_bytes().to_vec().into();
        }
        let add = AddSchema {
            subject: subject.clone(),
            schema: Some(schema),
            version: given.version,
            is_deleted: given.is_deleted,
            origin: origin.to_owned(),
            ..AddSchema::default()
        };
        let is_new = self.execute(Command::Add(add.clone())).await?;
        let registry = self.copy.read();
        let version = registry.imported_version(&add, id).filter(|it| it.id == id);
        let schema = Some(registry.describe(version.ok_or_else(outdated)?, true)?);
        Ok(RegisterSchemaResponse { schema, is_new })
    }

    /// Any valid schema is compatible with a subject without versions.
    pub fn check(&self, request: CheckSchemaRequest) -> BoxFuture<'_, Result<CheckSchemaResponse>> {
        Box::pin(async move {
            let given = request.schema.unwrap_or_default();
            let subject = &given.subject;
            check_subject(subject)?;
            self.refresh().await?;
            let (source, Candidate { schema, flaw }) = self.candidate(&given, false, false).await?;
            let normalize = self.copy.read().effective(subject).normalize;
            let finding = self.find_version(subject, (&source, &schema), normalize, false);
            let is_known = finding.await?.is_some();
            self.check_flaw(subject, flaw.filter(|_| !is_known)).await?;
            let (level, versions) = {
                let registry = self.copy.read();
                let versions = match request.version {
                    None if is_known => Vec::new(),
                    None => registry.predecessors(subject),
                    Some(LATEST) => {
                        Vec::from_iter(registry.versions(subject, false).next_back().cloned())
                    }
                    Some(number) => vec![registry.version(subject, number, false)?.clone()],
                };
                (registry.effective(subject).level, versions)
            };
            Ok(CheckSchemaResponse {
                problems: self.compare(level, &source, &versions).await?,
                compatibility: level.name().to_owned(),
            })
        })
    }

    pub(crate) async fn candidate(
        &self,
        given: &SchemaVersion,
        normalize: bool,
        with_deleted: bool,
    ) -> Result<(Arc<Source>, Candidate)> {
        let source = Arc::new(Source::of_request(&self.copy.read(), given, with_deleted)?);
        self.compute(move || Ok((Arc::clone(&source), source.candidate(normalize)?)))
            .await
    }

    /// Returns the problems with the first version that has any. Each comparison parses both
    /// schemas, so that waiting requests hold only texts.
    async fn compare(
        &self,
        level: Level,
        new: &Arc<Source>,
        versions: &[StoredVersion],
    ) -> Result<Vec<String>> {
        for StoredVersion { id, version, .. } in versions {
            let (new, old) = (
                Arc::clone(new),
                Source::of_id(&self.copy.read(), *id).map_err(|_| outdated())?,
            );
            let problems = self
                .compute(move || Ok(level.check(&new.parse()?, &old.parse()?)))
                .await?;
            if !problems.is_empty() {
                return Ok(problems
                    .iter()
                    .map(|it| format!("version {version}: {it}"))
                    .collect());
            }
        }
        Ok(Vec::new())
    }
}

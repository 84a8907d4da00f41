//! Copies the schemas of a mirror's source into the registry of the cluster.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use futures::future::BoxFuture;
use quipu_metadata::{BrokerError, Reason};
use quipu_mirror::SchemaImport;
use quipu_proto::v1::{
    ConfigureSchemasRequest, GetSchemaRequest, ListSchemasRequest, MirrorSource, SchemaSettings,
    SchemaVersion, get_schema_request::Selector,
};
use quipu_registry::RestClient;
use quipu_schemas::{Follower, Schemas};

#[derive(Debug)]
pub(crate) struct RegistryImport(pub(crate) Arc<Schemas>);

impl RegistryImport {
    /// Consumers would decode mirrored records with the wrong schema if an id had two meanings.
    async fn check_ids(
        &self,
        follower: Follower<'_>,
        versions: Vec<SchemaVersion>,
    ) -> Result<(), BrokerError> {
        let all = ListSchemasRequest {
            include_deleted: true,
            ..ListSchemasRequest::default()
        };
        let mut subjects = HashMap::new();
        for own in self.0.list(all, &|_| true).await?.versions {
            subjects.insert(own.id, own.subject);
        }
        for schema in versions.into_iter().filter(|it| !follower.has(it)) {
            let (id, place) = (schema.id, (schema.subject.clone(), schema.version));
            let mut fits = follower.has_room_for(&schema);
            if let Some(subject) = subjects.get(&id) {
                let request = GetSchemaRequest {
                    subject: subject.clone(),
                    selector: Some(Selector::Content(schema)),
                    include_deleted: true,
                    ..GetSchemaRequest::default()
                };
                fits &= match self.0.get(request, &|_| true).await {
                    Err(error) if error.cause.reason.is_retryable() => return Err(error.into()),
                    found => found.is_ok_and(|it| it.schema.is_some_and(|own| own.id == id)),
                };
            }
            if !fits {
                let (subject, version) = place;
                return Err(refused(format!(
                    "version {version} of subject {subject:?} has the id {id} in the source, but this cluster has another schema under that version or id: mirror into a cluster without schemas of its own"
                )));
            }
        }
        Ok(())
    }

    async fn configure(&self, subject: String, changes: SchemaSettings) -> Result<(), BrokerError> {
        let request = ConfigureSchemasRequest {
            subject,
            changes: Some(changes),
            force: true,
        };
        self.0.configure(request).await?;
        Ok(())
    }
}

impl SchemaImport for RegistryImport {
    fn import<'a>(
        &'a self,
        source: &'a MirrorSource,
        dry_run: bool,
    ) -> BoxFuture<'a, Result<Vec<String>, BrokerError>> {
        Box::pin(async move {
            let url = url_with_credentials(source);
            // The client reads the certificates of the system.
            let opening =
                tokio::task::spawn_blocking(move || RestClient::new(&url, "--source-registry"));
            let client = opening.await.map_err(refused)?.map_err(refused)?;
            let contents = client.contents().await.map_err(refused)?;
            let follower = self.0.follower(&source.registry_url).await?;
            if dry_run {
                self.check_ids(follower, contents.versions).await?;
                return Ok(contents.warnings);
            }
            // An empty level removes that of a subject.
            let mut levels = BTreeMap::new();
            for version in &contents.versions {
                levels.insert(version.subject.clone(), String::new());
            }
            levels.extend(contents.levels);
            // One schema must not hold up the others.
            let mut result = Ok(contents.warnings);
            follower.delete_erased(&contents.versions).await?;
            for schema in contents.versions {
                let place = format!("version {} of subject {:?}", schema.version, schema.subject);
                match follower.copy(schema).await.map_err(BrokerError::from) {
                    Ok(()) => {}
                    Err(error) if error.reason.is_retryable() => return Err(error),
                    Err(error) => {
                        result = result.and(Err(refused(format!(
                            "{place} cannot be copied: {error}. If the source has erased an earlier schema there, repeat that here with `quipu schema delete`, first without and then with --permanent"
                        ))));
                    }
                }
            }
            levels.retain(|subject, level| self.0.own_level(subject).unwrap_or_default() != *level);
            for (subject, level) in levels {
                let changes = SchemaSettings {
                    compatibility: Some(level),
                    ..SchemaSettings::default()
                };
                self.configure(subject, changes).await?;
            }
            result
        })
    }

    fn set_following(&self, is_following: bool) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async move {
            if !is_following {
                // Running serializers can have ids that the mirror has not copied.
                self.0.skip_ids().await?;
            }
            let mode = Some(if is_following { "IMPORT" } else { "READWRITE" }.to_owned());
            self.configure(
                String::new(),
                SchemaSettings {
                    mode,
                    ..SchemaSettings::default()
                },
            )
            .await
        })
    }
}

fn refused(error: impl std::fmt::Display) -> BrokerError {
    BrokerError::new(Reason::InvalidRequest, format!("{error:#}"))
}

fn url_with_credentials(source: &MirrorSource) -> String {
    if source.registry_user.is_empty() {
        return source.registry_url.clone();
    }
    let password = source
        .secrets
        .as_ref()
        .map_or("", |it| &it.registry_password);
    let encode = |text: &str| {
        text.bytes()
            .map(|it| format!("%{it:02X}"))
            .collect::<String>()
    };
    let credentials = format!("://{}:{}@", encode(&source.registry_user), encode(password));
    source.registry_url.replacen("://", &credentials, 1)
}

//! A table in a catalog with Iceberg's REST API.

mod login;
mod vended;

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use http::StatusCode;
use quipu_options::ExportArgs;
use reqwest::Url;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use self::login::{Answer, Session, parse_url};
use super::{
    columns::Columns,
    loaded::{Change, Loaded, Location},
    metadata::{Metadata, Properties},
};
use crate::{
    manifest::Place,
    ownership,
    store::{Store, Write, plain_url},
};

/// It joins the levels of a namespace in a URL, unless the catalog names another one.
const SEPARATOR: &str = "%1F";

pub(super) struct Rest {
    pub(super) place: Place,
    session: Session,
    /// It ends with the version of the API.
    url: Url,
    warehouse: Option<String>,
    namespace: Vec<String>,
    name: String,
    /// The location that a new table prefers.
    out: Option<Store>,
    /// The settings that the catalog gives to its clients.
    config: OnceCell<Properties>,
}

#[derive(Deserialize)]
struct Config {
    #[serde(default)]
    defaults: Properties,
    #[serde(default)]
    overrides: Properties,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct LoadAnswer {
    metadata: Metadata,
    config: Option<Properties>,
    storage_credentials: Option<Vec<StorageCredential>>,
}

#[derive(Deserialize)]
struct StorageCredential {
    prefix: String,
    config: Properties,
}

fn join<'a>(url: &Url, segments: impl IntoIterator<Item = &'a str>) -> Url {
    let mut url = url.clone();
    if let Ok(mut path) = url.path_segments_mut() {
        path.pop_if_empty().extend(segments);
    }
    url
}

fn decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text)
        .decode_utf8_lossy()
        .into_owned()
}

impl Rest {
    pub(super) fn new(url: &str, args: &ExportArgs) -> Result<Self> {
        let (catalog, topic) = (
            &args.catalog,
            args.topic.to_lowercase().replace(['.', '-'], "_"),
        );
        let (option, full_name) = match (&catalog.table, &catalog.namespace) {
            (Some(table), _) => ("--table", table.clone()),
            (None, namespace) => (
                "--namespace",
                format!("{}.{topic}", namespace.as_deref().unwrap_or_default()),
            ),
        };
        let mut namespace: Vec<_> = full_name.split('.').map(str::to_owned).collect();
        let name = namespace.pop().unwrap_or_default();
        ensure!(
            !namespace.is_empty() && full_name.split('.').all(|it| !it.is_empty()),
            "{full_name:?} is not the name of a table: use --table NAMESPACE.NAME"
        );
        let out = args
            .out
            .as_ref()
            .map(|it| Store::open(it, &full_name.replace('.', "/")))
            .transpose()?;
        let url = parse_url(url, "--catalog")?;
        // Guides of catalogs give their address with and without the version.
        let has_version = url.path().trim_end_matches('/').ends_with("/v1");
        let url = join(&url, (!has_version).then_some("v1"));
        Ok(Self {
            place: Place {
                name: format!("the table {full_name}"),
                option,
            },
            session: Session::new(catalog, join(&url, ["oauth", "tokens"]))?,
            url,
            warehouse: catalog.warehouse.clone(),
            namespace,
            name,
            out,
            config: OnceCell::new(),
        })
    }

    async fn config(&self) -> Result<&Properties> {
        let read = async || {
            let mut url = join(&self.url, ["config"]);
            if let Some(warehouse) = &self.warehouse {
                url.query_pairs_mut().append_pair("warehouse", warehouse);
            }
            let Config {
                mut defaults,
                overrides,
            } = parse(&self.session.send(url, None).await?)?;
            defaults.extend(overrides);
            anyhow::Ok(defaults)
        };
        self.config.get_or_try_init(read).await
    }

    /// Sends a request to the path `namespaces`, followed by `depth` further parts of the table's
    /// path.
    async fn send(&self, depth: usize, body: Option<&Value>) -> Result<Answer> {
        let config = self.config().await?;
        // The prefix is a part of a path already, with its escapes.
        let prefix = config.get("prefix").map_or("", |it| it.trim_matches('/'));
        let mut url = self.url.clone();
        url.set_path(&format!(
            "{}/{}",
            self.url.path().trim_end_matches('/'),
            prefix.replace('|', "%7C")
        ));
        let separator = config
            .get("namespace-separator")
            .map_or(SEPARATOR, String::as_str);
        let namespace = self.namespace.join(&decode(separator));
        let path = ["namespaces", &namespace, "tables", &self.name];
        self.session
            .send(join(&url, path.into_iter().take(depth + 1)), body)
            .await
    }

    fn failed(&self, verb: &str) -> String {
        let origin = self.url.origin().ascii_serialization();
        format!("cannot {verb} {} in the catalog {origin}", self.place)
    }

    /// Returns the table, and the settings for its files.
    async fn read(&self) -> Result<Option<(Metadata, Properties)>> {
        let reading = async {
            let answer = self.send(3, None).await?;
            if answer.status == StatusCode::NOT_FOUND {
                return anyhow::Ok(None);
            }
            let LoadAnswer {
                metadata,
                config,
                storage_credentials,
            } = parse(&answer)?;
            let location = plain_url(&metadata.location) + "/";
            let credentials = storage_credentials.into_iter().flatten();
            let credentials = credentials.filter(|it| location.starts_with(&plain_url(&it.prefix)));
            let mut settings = self.config().await?.clone();
            settings.extend(config.unwrap_or_default());
            settings.extend(
                credentials
                    .max_by_key(|it| it.prefix.len())
                    .map(|it| it.config)
                    .unwrap_or_default(),
            );
            Ok(Some((metadata, settings)))
        };
        reading.await.with_context(|| self.failed("read"))
    }

    pub(super) async fn load(
        self: &Arc<Self>,
        before: Option<&Location>,
    ) -> Result<Option<Loaded>> {
        let Some((metadata, settings)) = self.read().await? else {
            return Ok(None);
        };
        let url = metadata.location.clone();
        let location = match before.filter(|it| it.url == url) {
            Some(same) => same.clone(),
            None => Location {
                store: Store::at(url.trim_end_matches('/'), |s3| {
                    vended::apply(s3, &settings, self)
                })?,
                url,
            },
        };
        Ok(Some(Loaded {
            metadata,
            location,
            version: 0,
        }))
    }

    pub(super) async fn create(
        &self,
        columns: &Columns,
        mut properties: Properties,
    ) -> Result<Write> {
        // A catalog can have another default.
        properties.insert("format-version".to_owned(), "2".to_owned());
        let mut table =
            json!({"name": self.name, "schema": columns.schema, "properties": properties});
        if let Some(out) = &self.out {
            ownership::check_surroundings(out).await?;
            // A renamed or dropped table keeps its files. Without the right to list them, only a
            // new name is known to be free.
            let is_free = ownership::occupant(out).await.is_ok_and(|it| it.is_none());
            let suffix = if is_free {
                String::new()
            } else {
                format!("-{}", uuid::Uuid::new_v4().simple())
            };
            table["location"] = (out.location()? + &suffix).into();
        }
        let creating = async {
            // A user can lack the right to create a namespace that exists.
            if self.send(1, None).await?.status == StatusCode::NOT_FOUND {
                let namespace = json!({"namespace": self.namespace, "properties": {}});
                let _: Write = outcome(&self.send(0, Some(&namespace)).await?)?;
            }
            let answer = self.send(2, Some(&table)).await?;
            // Without a table, a conflict is a refusal that each repetition would get too.
            match outcome(&answer)? {
                Write::Conflict if self.read().await?.is_none() => Err(answer.error()),
                written => Ok(written),
            }
        };
        creating.await.with_context(|| self.failed("create"))
    }

    pub(super) async fn commit(&self, base: &Metadata, changes: &[Change<'_>]) -> Result<Write> {
        let mut requirements = vec![json!({"type": "assert-table-uuid", "uuid": base.table_uuid})];
        let mut updates = Vec::new();
        for change in changes {
            match *change {
                Change::Schema(Columns {
                    schema, last_id, ..
                }) => {
                    requirements.extend([
                    json!({"type": "assert-current-schema-id", "current-schema-id": base.current_schema_id}),
                    json!({"type": "assert-last-assigned-field-id", "last-assigned-field-id": base.last_column_id}),
                ]);
                    updates.extend([
                    json!({"action": "add-schema", "schema": schema, "last-column-id": last_id}),
                    json!({"action": "set-current-schema", "schema-id": -1}),
                ]);
                }
                Change::Snapshot(snapshot, properties) => {
                    let (id, parent) = (snapshot.snapshot_id, snapshot.parent_snapshot_id);
                    requirements.push(
                    json!({"type": "assert-ref-snapshot-id", "ref": "main", "snapshot-id": parent}),
                );
                    // The owner of the table can have set the retention of the branch.
                    let main = base.other.get("refs").and_then(|it| it["main"].as_object());
                    let mut branch = Value::Object(main.cloned().unwrap_or_default());
                    (branch["action"], branch["ref-name"]) =
                        ("set-snapshot-ref".into(), "main".into());
                    (branch["type"], branch["snapshot-id"]) = ("branch".into(), id.into());
                    updates.extend([
                        json!({"action": "add-snapshot", "snapshot": snapshot}),
                        branch,
                        json!({"action": "set-properties", "updates": properties}),
                    ]);
                }
            }
        }
        let identifier = json!({"namespace": self.namespace, "name": self.name});
        let request =
            json!({"identifier": identifier, "requirements": requirements, "updates": updates});
        let answer = self.send(3, Some(&request)).await;
        answer
            .and_then(|it| outcome(&it))
            .with_context(|| self.failed("change"))
    }
}

fn outcome(answer: &Answer) -> Result<Write> {
    match answer.status {
        StatusCode::CONFLICT => Ok(Write::Conflict),
        status if status.is_success() => Ok(Write::Done),
        _ => Err(answer.error()),
    }
}

/// The error does not repeat the answer, which can have credentials.
fn parse<T: serde::de::DeserializeOwned>(answer: &Answer) -> Result<T> {
    if !answer.status.is_success() {
        return Err(answer.error());
    }
    serde_json::from_slice(&answer.body).map_err(|error| {
        anyhow::anyhow!(
            "its answer is not that of an Iceberg REST catalog, at byte {}: check --catalog",
            error.column()
        )
    })
}

//! Collects a schema and its references from a registry, and parses them.

use std::{collections::HashSet, fmt, sync::Arc};

use anyhow::{Context, Result, bail};
use futures::future::BoxFuture;
use quipu_decode::{
    AvroSchema, Encoder, JsonSchema, ProtobufFile, ProtobufSchema, RegisteredSchema, SchemaId,
};
use quipu_proto::v1::SchemaVersion;
use quipu_registry::{Forbidden, Form, RestClient};
use quipu_schema::{Format, Referenced, Schema};
use tokio::task::spawn_blocking;
use uuid::Uuid;

const MAX_REFERENCES: usize = 1000;

const MISSING_REFERENCES: &str = "whose references are missing or too many";
const NOT_COMPILED: &str = "which the registry returns only as source: use --protobuf-schema";

/// A way to name a schema.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SchemaKey {
    /// As the first bytes of a value do.
    Id(u32),
    /// As a header does.
    Guid(Uuid),
    /// As a reference does: by a subject and a number.
    Version(String, u32),
}

impl fmt::Display for SchemaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Guid(guid) => guid.fmt(f),
            Self::Version(subject, number) => write!(f, "{number} of subject {subject:?}"),
        }
    }
}

/// The result of [`SchemaSource::get`].
pub type Lookup<'a> = BoxFuture<'a, Result<Option<SchemaVersion>>>;

/// The registry of a Quipu cluster, as its brokers or its bucket have it.
pub trait SchemaSource: fmt::Debug + Send + Sync {
    /// Returns the id, format, text and references of a schema, even if its version is deleted.
    fn get<'a>(&'a self, key: &'a SchemaKey) -> Lookup<'a>;
}

#[derive(Debug)]
pub(crate) enum Origin {
    Rest(RestClient),
    Cluster(Box<dyn SchemaSource>),
}

/// The schemas that a schema uses with their names, each after those that it uses itself.
type References = Vec<(String, SchemaVersion)>;

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rest(client) => write!(f, "the registry {client}"),
            Self::Cluster(_) => f.write_str("the cluster's registry"),
        }
    }
}

impl Origin {
    pub(crate) async fn fetch(
        &self,
        key: &SchemaKey,
    ) -> Result<Option<(SchemaId, RegisteredSchema)>> {
        let Some(mut root) = self.get(key, Form::Source).await? else {
            return Ok(None);
        };
        if let SchemaKey::Id(id) = key {
            root.id = *id;
        }
        let id = SchemaId::new(root.id);
        let schema = match root.format.as_str() {
            "AVRO" => self.avro(root).await?,
            "PROTOBUF" => self.protobuf(root).await?,
            "JSON" => self.json(root).await?,
            other => unusable(format_args!("which has the unsupported type {other}")),
        };
        Ok(Some((id, schema)))
    }

    pub(crate) async fn encoder(
        &self,
        root: SchemaVersion,
        message: Option<&str>,
    ) -> Result<Encoder> {
        let id = SchemaId::new(root.id);
        let references = self.references(&root, Form::Source).await?;
        let references = references.context("a schema that it refers to is missing")?;
        Ok(match (root.format.as_str(), message) {
            ("PROTOBUF", _) => Encoder::protobuf(id, &compile(&root, &references)?, message)?,
            ("AVRO", None) => Encoder::avro(id, &root.text, &texts(references))?,
            ("JSON", None) => Encoder::json(id, json_schema(&root, &references))?,
            (format, _) => bail!("it has the format {format}, which has no messages"),
        })
    }

    async fn avro(&self, root: SchemaVersion) -> Result<RegisteredSchema> {
        let Some(references) = self.references(&root, Form::Source).await? else {
            return Ok(unusable(MISSING_REFERENCES));
        };
        Ok(match AvroSchema::parse(&root.text, &texts(references)) {
            Ok(schema) => RegisteredSchema::Avro(Arc::new(schema)),
            Err(error) => unusable(format_args!("which is {error}")),
        })
    }

    /// JSON can be read without its references, so a user need not have the right to them.
    async fn json(&self, root: SchemaVersion) -> Result<RegisteredSchema> {
        let references = match self.references(&root, Form::Source).await {
            Err(error) if error.is::<Forbidden>() => None,
            references => references?,
        };
        let schema = json_schema(&root, &references.unwrap_or_default());
        Ok(RegisteredSchema::Json(Arc::new(schema)))
    }

    async fn protobuf(&self, root: SchemaVersion) -> Result<RegisteredSchema> {
        let Some(references) = self.references(&root, Form::Compiled).await? else {
            return Ok(unusable(MISSING_REFERENCES));
        };
        let linked = if let Self::Cluster(_) = self {
            spawn_blocking(move || compile(&root, &references)).await?
        } else {
            let Some(root) = self.compiled(&root).await? else {
                return Ok(unusable(NOT_COMPILED));
            };
            let mut imports = Vec::new();
            for (name, version) in references {
                match self.compiled(&version).await? {
                    Some(file) => imports.push((name, file)),
                    None => return Ok(unusable(NOT_COMPILED)),
                }
            }
            ProtobufSchema::new(root, imports).map_err(Into::into)
        };
        Ok(match linked {
            Ok(schema) => RegisteredSchema::Protobuf(schema),
            Err(error) => unusable(format_args!("which cannot be used: {error}")),
        })
    }

    /// Returns the compiled form of a Protobuf schema. If its text is source, this requests the
    /// schema by its id, because some registries compile only for that request.
    async fn compiled(&self, version: &SchemaVersion) -> Result<Option<ProtobufFile>> {
        if let Some(file) = ProtobufFile::from_base64(&version.text) {
            return Ok(Some(file));
        }
        let again = self.get(&SchemaKey::Id(version.id), Form::Compiled).await?;
        Ok(again.and_then(|it| ProtobufFile::from_base64(&it.text)))
    }

    /// Returns `None` if one is missing, or if there are too many.
    async fn references(&self, root: &SchemaVersion, form: Form) -> Result<Option<References>> {
        let mut seen = HashSet::new();
        let mut ordered = Vec::new();
        let mut path = vec![(None, root.references.clone())];
        while let Some((schema, mut pending)) = path.pop() {
            let Some(reference) = pending.pop() else {
                ordered.extend(schema);
                continue;
            };
            path.push((schema, pending));
            let key = SchemaKey::Version(reference.subject, reference.version);
            if !seen.insert(key.clone()) {
                continue;
            }
            let found = self.get(&key, form).await?;
            let Some(mut found) = found.filter(|_| seen.len() <= MAX_REFERENCES) else {
                return Ok(None);
            };
            let further = std::mem::take(&mut found.references);
            path.push((Some((reference.name, found)), further));
        }
        Ok(Some(ordered))
    }

    async fn get(&self, key: &SchemaKey, form: Form) -> Result<Option<SchemaVersion>> {
        match (self, key) {
            // Registries take signed ids, and refuse the path of a larger one.
            (_, SchemaKey::Id(id)) if i32::try_from(*id).is_err() => Ok(None),
            // Each small number in eight big-endian bytes seems to name this id.
            (Self::Cluster(_), SchemaKey::Id(0)) => Ok(None),
            (Self::Cluster(source), _) => source.get(key).await,
            (Self::Rest(_), SchemaKey::Guid(_)) => Ok(None),
            (Self::Rest(client), SchemaKey::Id(id)) => client.by_id(*id, form).await,
            (Self::Rest(client), SchemaKey::Version(subject, number)) => {
                client.by_version(subject, *number, form).await
            }
        }
    }
}

/// Two subjects can have the same schema, whose types must be defined once.
fn texts(references: References) -> Vec<String> {
    let mut texts = Vec::new();
    for (_, version) in references {
        if !texts.contains(&version.text) {
            texts.push(version.text);
        }
    }
    texts
}

fn json_schema(root: &SchemaVersion, references: &References) -> JsonSchema {
    let texts = references.iter().map(|(name, it)| (&**name, &*it.text));
    JsonSchema::new(&root.text, texts)
}

fn compile(root: &SchemaVersion, references: &References) -> Result<ProtobufSchema> {
    let references = references.iter().map(|(name, it)| Referenced {
        name,
        text: &it.text,
    });
    let references: Vec<_> = references.collect();
    let schema = Schema::parse_lenient(Format::Protobuf, &root.text, &references)?;
    let file = |text: &str| ProtobufFile::from_base64(text).context("it has no descriptor");
    let mut imports = Vec::new();
    for (name, text) in schema.serialized_references() {
        imports.push((name, file(&text)?));
    }
    let root = file(&schema.serialized().unwrap_or_default())?;
    Ok(ProtobufSchema::new(root, imports)?)
}

pub(crate) fn unusable(reason: impl fmt::Display) -> RegisteredSchema {
    RegisteredSchema::Unusable(reason.to_string().into())
}

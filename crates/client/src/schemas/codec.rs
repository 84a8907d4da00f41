//! A registered schema, as writers and readers need it.

use std::{collections::HashSet, sync::Arc};

use super::{
    avro::Avro,
    messages::Messages,
    registry::SchemaRegistry,
    schema::{Schema, SchemaFormat, SchemaVersion},
};
use crate::error::{Error, Result};

#[derive(Debug)]
pub(super) struct Codec {
    pub(super) version: SchemaVersion,
    parsed: Parsed,
}

#[derive(Debug)]
enum Parsed {
    Avro(Arc<Avro>),
    Protobuf(Messages),
    Json,
}

impl Codec {
    pub(super) async fn load(registry: &SchemaRegistry, version: SchemaVersion) -> Result<Self> {
        let text = &version.schema.text;
        let parsed = match version.schema.format {
            SchemaFormat::Avro => {
                let referenced = referenced_texts(registry, &version.schema).await?;
                Avro::parse(&referenced, text).map(|it| Parsed::Avro(Arc::new(it)))
            }
            SchemaFormat::Protobuf => Messages::parse(text).map(Parsed::Protobuf),
            SchemaFormat::Json => Ok(Parsed::Json),
        };
        let parsed = parsed.map_err(|problem| {
            Error::malformed(format_args!("cannot use schema {}: {problem}", version.id))
        })?;
        Ok(Self { version, parsed })
    }

    pub(super) fn avro(&self) -> Result<&Arc<Avro>, String> {
        match &self.parsed {
            Parsed::Avro(avro) => Ok(avro),
            _ => Err(self.describe_format()),
        }
    }

    pub(super) fn protobuf(&self) -> Result<&Messages, String> {
        match &self.parsed {
            Parsed::Protobuf(messages) => Ok(messages),
            _ => Err(self.describe_format()),
        }
    }

    pub(super) fn json(&self) -> Result<(), String> {
        match self.parsed {
            Parsed::Json => Ok(()),
            _ => Err(self.describe_format()),
        }
    }

    fn describe_format(&self) -> String {
        format!("the schema has the format {}", self.version.schema.format)
    }
}

/// Returns each text after those that it uses. The registry limits their number and size.
pub(super) async fn referenced_texts(
    registry: &SchemaRegistry,
    root: &Schema,
) -> Result<Vec<String>> {
    let (mut seen, mut texts) = (HashSet::new(), Vec::new());
    let mut path = vec![(None, root.references.clone())];
    while let Some((text, mut pending)) = path.pop() {
        let Some(reference) = pending.pop() else {
            texts.extend(text);
            continue;
        };
        path.push((text, pending));
        let found = registry.version(&reference.subject, reference.version);
        let found = found.await?.ok_or_else(|| {
            let subject = &reference.subject;
            Error::malformed(format_args!(
                "the schema refers to a version of subject {subject:?} that does not exist"
            ))
        })?;
        if seen.insert(found.id) {
            path.push((Some(found.schema.text), found.schema.references));
        }
    }
    Ok(texts)
}

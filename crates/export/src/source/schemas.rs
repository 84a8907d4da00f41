//! Reads the cluster's registry from a restore point.

use std::{collections::HashMap, sync::Arc};

use anyhow::{Context, Result, bail};
use prost::Message;
use quipu_proto::{
    internal::v1::{SchemaEntry, StoredSchema, schema_entry::Kind},
    v1::{SchemaReference, SchemaVersion},
};
use quipu_resolver::{Lookup, SchemaKey, SchemaSource};
use tokio::sync::OnceCell;
use uuid::Uuid;

use super::{Part, Purpose, blocks::BlockReader, point::Point};
use crate::transient::Transient;

/// Downloads the schemas when the first record names one.
#[derive(Debug)]
pub(super) struct SavedSchemas {
    /// `None` if the cluster has never had a schema.
    topic: Option<Arc<Point>>,
    index: OnceCell<Index>,
}

#[derive(Debug, Default)]
struct Index {
    ids: HashMap<SchemaKey, u32>,
    schemas: HashMap<u32, StoredSchema>,
}

impl SavedSchemas {
    pub(super) fn new(topic: Option<Arc<Point>>) -> Self {
        Self {
            topic,
            index: OnceCell::new(),
        }
    }
}

impl SchemaSource for SavedSchemas {
    fn get<'a>(&'a self, key: &'a SchemaKey) -> Lookup<'a> {
        Box::pin(async move {
            let Some(topic) = &self.topic else {
                return Ok(None);
            };
            let index = self.index.get_or_try_init(|| Index::read(topic)).await?;
            match index.ids.get(key).and_then(|id| index.schemas.get(id)) {
                // An undecoded record would stay in a file that never changes.
                None if topic.is_incomplete() => bail!(Transient(
                    "the restore point is incomplete, and may lack the schema: run `quipu remote save`, or use --decode json".into()
                )),
                found => Ok(found.filter(|it| !it.text.is_empty()).map(describe)),
            }
        })
    }
}

impl Index {
    async fn read(topic: &Arc<Point>) -> Result<Self> {
        let (mut index, list) = (Self::default(), topic.list(0)?);
        let mut reader = BlockReader::new(
            topic,
            0,
            list.start()..list.end(),
            Purpose::Copy(quipu_client::Baseline::ANY),
        )?;
        while let Some(Part::Records(records)) = reader.next().await? {
            // An erased schema has no tombstone, but a later record without a text.
            for value in records.iter().filter_map(|it| it.value.as_deref()) {
                let entry =
                    SchemaEntry::decode(value).context("a record of the registry is invalid")?;
                if let Some(Kind::Schema(schema)) = entry.kind {
                    index.schemas.insert(schema.id, schema);
                }
            }
        }
        for (&id, schema) in &index.schemas {
            index.ids.insert(SchemaKey::Id(id), id);
            if schema.text.is_empty() {
                continue;
            }
            // An imported schema also has the GUID that follows from its content.
            for bytes in [&schema.guid, &schema.fingerprint] {
                let guid = bytes.first_chunk().copied().map(Uuid::from_bytes);
                index.ids.extend(guid.map(|it| (SchemaKey::Guid(it), id)));
            }
            for it in &schema.references {
                index
                    .ids
                    .insert(SchemaKey::Version(it.subject.clone(), it.version), it.id);
            }
        }
        Ok(index)
    }
}

fn describe(schema: &StoredSchema) -> SchemaVersion {
    let references = schema.references.iter().map(|it| SchemaReference {
        name: it.name.clone(),
        subject: it.subject.clone(),
        version: it.version,
    });
    SchemaVersion {
        id: schema.id,
        format: schema.format.clone(),
        text: String::from_utf8_lossy(&schema.text).into_owned(),
        references: references.collect(),
        ..SchemaVersion::default()
    }
}

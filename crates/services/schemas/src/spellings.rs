//! Finds the version of a subject that a client means, although it spells the schema differently.
//!
//! Fingerprints are stored, so they cannot become more tolerant. This comparison stores nothing.

use std::sync::Arc;

use quipu_proto::internal::v1::{StoredReference, StoredSchema, StoredVersion};
use quipu_schema::Format;

use crate::{error::Result, schemas::Schemas, source::Source};

/// Each comparison parses a schema.
const MAX_COMPARED_VERSIONS: usize = 256;

impl Schemas {
    /// Returns the newest version with the same fingerprint, or else with the same common form.
    pub(crate) async fn find_version(
        &self,
        subject: &str,
        (source, schema): (&Arc<Source>, &StoredSchema),
        normalize: bool,
        with_deleted: bool,
    ) -> Result<Option<StoredVersion>> {
        let mut similar = Vec::new();
        {
            let registry = self.copy.read();
            if let Some(found) = registry.find(subject, schema, with_deleted) {
                return Ok(Some(found.clone()));
            }
            let versions = registry.versions(subject, with_deleted).rev();
            let may_be = |it: &&StoredVersion| {
                let stored = registry.schema(it.id);
                stored.is_ok_and(|stored| may_be_equal(schema, stored))
            };
            similar.extend(versions.filter(may_be).take(MAX_COMPARED_VERSIONS).cloned());
        }
        if similar.is_empty() {
            return Ok(None);
        }
        similar.sort_by_key(|it| it.is_deleted);
        let form_of = |it: Arc<Source>| self.compute(move || Ok(it.common_form(normalize).ok()));
        let Some(wanted) = form_of(Arc::clone(source)).await? else {
            return Ok(None);
        };
        for version in similar {
            let stored = Source::of_id(&self.copy.read(), version.id);
            if let Ok(stored) = stored
                && form_of(Arc::new(stored)).await?.as_ref() == Some(&wanted)
            {
                return Ok(Some(version));
            }
        }
        Ok(None)
    }
}

/// Only Avro can write its references out. Other references make another schema.
fn may_be_equal(given: &StoredSchema, stored: &StoredSchema) -> bool {
    let has_all = |these: &[StoredReference], those: &[StoredReference]| {
        these.iter().all(|it| those.contains(it))
    };
    let (own, others) = (&given.references, &stored.references);
    let is_written_out = given.format == Format::Avro.name() && own.is_empty();
    given.format == stored.format
        && given.format != Format::Json.name()
        && given.record_names == stored.record_names
        && (is_written_out || has_all(own, others) && has_all(others, own))
}

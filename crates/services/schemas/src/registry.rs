//! The entries of the registry with their indexes. The coordinator and each copy have one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quipu_node::detached;
use quipu_proto::{
    internal::v1::{
        SchemaIds, StoredSchema, StoredSchemaSettings, StoredVersion, schema_entry::Kind,
    },
    peer::v1::SchemaChange,
};
use quipu_schema::Level;
use uuid::Uuid;

use crate::{
    entries::{guids, is_set_aside, put, settings_of_key, version_of_key, weight},
    error::{Result, no_schema, no_subject, no_version},
    settings::Effective,
};

/// Every node keeps the whole registry in memory.
pub(crate) const MAX_BYTES: usize = 64 << 20;
/// Stands for the number of the latest version.
pub(crate) const LATEST: u32 = 0;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Registry {
    /// Every id that was ever given, also those of erased schemas.
    pub(crate) schemas: BTreeMap<u32, Arc<StoredSchema>>,
    /// The versions of each subject, in ascending order.
    pub(crate) subjects: BTreeMap<String, Vec<StoredVersion>>,
    settings: BTreeMap<String, StoredSchemaSettings>,
    pub(crate) ids: Option<SchemaIds>,
    pub(crate) bytes: usize,
    /// The id, the subject and the number of each version.
    uses: BTreeSet<(u32, String, u32)>,
    by_guid: BTreeSet<(Uuid, u32)>,
    /// The id of a schema, and that of one that refers to it.
    referrers: BTreeSet<(u32, u32)>,
}

impl Registry {
    /// Entries can come in any order.
    pub(crate) fn set(&mut self, change: SchemaChange) {
        if let Some((subject, version)) = version_of_key(&change.key) {
            self.remove_version(subject, version);
        }
        let settings = settings_of_key(&change.key).and_then(|it| self.settings.remove(it));
        self.bytes -= settings.as_ref().map_or(0, weight);
        match change.entry.and_then(|it| it.kind) {
            Some(Kind::Schema(schema)) => self.set_schema(schema),
            Some(Kind::Version(new)) => {
                self.bytes += weight(&new);
                self.uses.insert((new.id, new.subject.clone(), new.version));
                let versions = self.subjects.entry(new.subject.clone()).or_default();
                versions.insert(versions.partition_point(|it| it.version < new.version), new);
            }
            Some(Kind::Settings(settings)) => {
                self.bytes += weight(&settings);
                self.settings.insert(settings.subject.clone(), settings);
            }
            Some(Kind::Ids(ids)) => self.ids = Some(ids),
            None => {}
        }
    }

    fn set_schema(&mut self, schema: StoredSchema) {
        let schema = detached(schema);
        let id = schema.id;
        if let Some(before) = self.schemas.remove(&id) {
            self.bytes -= weight(&*before);
            for reference in &before.references {
                self.referrers.remove(&(reference.id, id));
            }
        }
        self.bytes += weight(&schema);
        self.by_guid.extend(guids(&schema).map(|it| (it, id)));
        self.referrers
            .extend(schema.references.iter().map(|it| (it.id, id)));
        self.schemas.insert(id, Arc::new(schema));
    }

    fn remove_version(&mut self, subject: &str, version: u32) {
        if let Some(versions) = self.subjects.get_mut(subject)
            && let Ok(at) = versions.binary_search_by_key(&version, |it| it.version)
        {
            let before = versions.remove(at);
            if versions.is_empty() {
                self.subjects.remove(subject);
            }
            self.bytes -= weight(&before);
            self.uses.remove(&(before.id, before.subject, version));
        }
    }

    pub(crate) fn entries(&self) -> Vec<SchemaChange> {
        let schemas = self
            .schemas
            .values()
            .map(|it| Kind::Schema(StoredSchema::clone(it)));
        let versions = self.subjects.values().flatten().cloned().map(Kind::Version);
        let settings = self.settings.values().cloned().map(Kind::Settings);
        let ids = self.ids.clone().map(Kind::Ids);
        schemas
            .chain(versions)
            .chain(settings)
            .chain(ids)
            .map(put)
            .collect()
    }

    pub(crate) fn count_versions(&self) -> usize {
        self.uses.len()
    }

    pub(crate) fn schema(&self, id: u32) -> Result<&Arc<StoredSchema>> {
        self.schemas
            .get(&id)
            .filter(|it| !it.text.is_empty())
            .ok_or_else(no_schema)
    }

    /// Includes erased schemas. An import can give the same content several ids.
    pub(crate) fn with_guid(&self, guid: Uuid) -> impl Iterator<Item = &Arc<StoredSchema>> {
        let found = self.by_guid.range((guid, 0)..=(guid, u32::MAX));
        found.filter_map(|it| self.schemas.get(&it.1))
    }

    pub(crate) fn equal_to<'a>(&'a self, schema: &StoredSchema) -> Vec<&'a Arc<StoredSchema>> {
        let found = self.with_guid(guids(schema)[1]);
        found
            .filter(|it| it.fingerprint == schema.fingerprint)
            .collect()
    }

    pub(crate) fn versions<'a>(
        &'a self,
        subject: &str,
        with_deleted: bool,
    ) -> impl DoubleEndedIterator<Item = &'a StoredVersion> + use<'a> {
        let all = self.subjects.get(subject).into_iter().flatten();
        all.filter(move |it| with_deleted || !it.is_deleted)
    }

    pub(crate) fn latest(&self, subject: &str, with_deleted: bool) -> Option<&StoredVersion> {
        let versions = || self.versions(subject, with_deleted);
        let regular = versions().rfind(|it| !is_set_aside(it));
        regular.or_else(|| versions().next_back())
    }

    pub(crate) fn numbered(&self, subject: &str, version: u32) -> Option<&StoredVersion> {
        let versions = self.subjects.get(subject)?;
        versions.get(
            versions
                .binary_search_by_key(&version, |it| it.version)
                .ok()?,
        )
    }

    pub(crate) fn version(
        &self,
        subject: &str,
        version: u32,
        with_deleted: bool,
    ) -> Result<&StoredVersion> {
        let latest = self.latest(subject, with_deleted);
        let latest = latest.ok_or_else(|| no_subject(subject))?;
        if version == LATEST {
            return Ok(latest);
        }
        let found = self
            .numbered(subject, version)
            .filter(|it| with_deleted || !it.is_deleted);
        found.ok_or_else(|| no_version(version))
    }

    /// Returns the newest version with this content. One with the same text has priority.
    pub(crate) fn find(
        &self,
        subject: &str,
        schema: &StoredSchema,
        with_deleted: bool,
    ) -> Option<&StoredVersion> {
        let equal = self.equal_to(schema);
        let found = self.versions(subject, with_deleted).filter_map(|version| {
            let stored = equal.iter().find(|it| it.id == version.id)?;
            Some(((!version.is_deleted, stored.text == schema.text), version))
        });
        found.max_by_key(|it| it.0).map(|it| it.1)
    }

    /// Returns the versions that have a schema, ordered by subject and number.
    pub(crate) fn uses(&self, id: u32) -> impl Iterator<Item = &StoredVersion> {
        let from = self.uses.range((id, String::new(), 0)..);
        from.take_while(move |it| it.0 == id)
            .filter_map(|it| self.numbered(&it.1, it.2))
    }

    /// Deleted versions count.
    pub(crate) fn is_in_subject(&self, id: u32, subject: String) -> bool {
        let start = (id, subject, 0);
        let next = self.uses.range(&start..).next();
        next.is_some_and(|it| it.0 == id && it.1 == start.1)
    }

    /// Returns the versions whose schemas refer to this one.
    pub(crate) fn referrers<'a>(
        &'a self,
        to: &'a StoredVersion,
    ) -> impl Iterator<Item = &'a StoredVersion> {
        let ids = self.referrers.range((to.id, 0)..=(to.id, u32::MAX));
        ids.filter_map(|it| self.schemas.get(&it.1))
            .filter(|it| {
                it.references
                    .iter()
                    .any(|it| it.subject == to.subject && it.version == to.version)
            })
            .flat_map(|it| self.uses(it.id))
    }

    pub(crate) fn own_settings(&self, subject: &str) -> StoredSchemaSettings {
        let own = self.settings.get(subject).cloned().unwrap_or_default();
        StoredSchemaSettings {
            subject: subject.to_owned(),
            ..own
        }
    }

    pub(crate) fn effective(&self, subject: &str) -> Effective {
        Effective::new(self.settings.get(subject), self.settings.get(""))
    }

    /// Returns the versions with which a new one must be compatible, the newest first.
    pub(crate) fn predecessors(&self, subject: &str) -> Vec<StoredVersion> {
        let count = match self.effective(subject).level {
            Level::None => 0,
            level if level.is_transitive() => usize::MAX,
            _ => 1,
        };
        self.versions(subject, false)
            .rev()
            .take(count)
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_schema_does_not_keep_the_message_that_brought_it() {
        let (mut registry, message) = (Registry::default(), Bytes::from(vec![7; 8192]));
        registry.set(put(Kind::Schema(StoredSchema {
            guid: message.slice(..16),
            fingerprint: message.slice(16..48),
            text: message.slice(48..99),
            ..StoredSchema::default()
        })));
        assert_eq!(registry.schemas[&0].text, message[48..99]);
        assert!(message.is_unique());
    }
}

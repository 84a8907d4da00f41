//! The rules of the registry: turns a command into changes of entries, or refuses it.
//!
//! The coordinator stores the changes. The node of the client applies the same rules to its copy,
//! so that it sends no useless command and can explain a refusal.

use std::collections::BTreeSet;

use quipu_metadata::{BrokerError, Reason};
use quipu_proto::{
    internal::v1::{StoredSchema, StoredVersion, schema_entry::Kind},
    peer::v1::{AddSchema, RemoveVersions, SchemaChange, schema_command::Kind as Command},
    v1::{ConfigureSchemasRequest, SchemaSettings},
};

use crate::{
    entries::{
        FIRST_ASIDE, MAX_NUMBER, MAX_VERSIONS, check_subject, guids, is_from, is_set_aside, put,
        remove, weight,
    },
    error::{Result, SchemaCode, SchemaError, no_schema},
    ids::{History, after_gap, pass_id, take_id},
    registry::{MAX_BYTES, Registry},
    settings::{self, Mode},
};

const WRITABLE: &[Mode] = &[Mode::ReadWrite, Mode::Import];

type Plan = Result<Vec<SchemaChange>>;

/// The error of a command whose sender has seen an earlier state.
pub(crate) fn outdated() -> SchemaError {
    let message = "other clients keep changing the subject: retry shortly";
    BrokerError::new(Reason::Overloaded, message).into()
}

impl Registry {
    pub(crate) fn plan(&self, command: &Command, history: &History) -> Plan {
        match command {
            Command::Add(add) => {
                let schema = add.schema.as_ref().ok_or_else(no_schema)?;
                self.check_references(schema)?;
                self.within_limit(match schema.id {
                    0 => self.plan_registration(add, schema, history)?,
                    _ => self.plan_import(add, schema, history)?,
                })
            }
            Command::Remove(removal) => self.plan_removal(removal),
            Command::Configure(request) => self.plan_settings(request),
            Command::SkipIds(_) => {
                let mut counter = history.counter(self);
                counter.next = after_gap(counter.next);
                Ok(vec![put(Kind::Ids(counter))])
            }
        }
    }

    fn check_references(&self, schema: &StoredSchema) -> Result<()> {
        let is_intact = schema.references.iter().all(|to| {
            let version = self.version(&to.subject, to.version, schema.id != 0);
            version.is_ok_and(|it| it.id == to.id)
        });
        is_intact.then_some(()).ok_or_else(outdated)
    }

    fn plan_registration(&self, add: &AddSchema, schema: &StoredSchema, history: &History) -> Plan {
        let subject = &add.subject;
        if self.find(subject, schema, false).is_some() {
            return Ok(Vec::new());
        }
        let effective = self.effective(subject);
        effective.mode.require(&[Mode::ReadWrite], subject)?;
        let predecessors = self.predecessors(subject);
        if effective.level.name() != add.compatibility
            || !predecessors.iter().map(|it| &it.id).eq(&add.compared)
        {
            return Err(outdated());
        }
        let mut changes = Vec::new();
        let id = match self.equal_to(schema).first() {
            Some(known) => {
                let (id, guid) = (known.id, known.guid.clone());
                if known.text.is_empty() {
                    changes.push(Kind::Schema(StoredSchema {
                        id,
                        guid,
                        ..schema.clone()
                    }));
                }
                id
            }
            None => {
                let mut counter = history.counter(self);
                let id = take_id(&mut counter, self)?;
                changes.extend([
                    Kind::Ids(counter),
                    Kind::Schema(StoredSchema {
                        id,
                        ..schema.clone()
                    }),
                ]);
                id
            }
        };
        changes.push(Kind::Version(self.new_version(add, id)?));
        Ok(changes.into_iter().map(put).collect())
    }

    fn plan_import(&self, add: &AddSchema, schema: &StoredSchema, history: &History) -> Plan {
        let (subject, id) = (&add.subject, schema.id);
        let mut changes = Vec::from_iter(self.imported_schema(schema)?.map(Kind::Schema));
        if !self.schemas.contains_key(&id) {
            let mut counter = history.counter(self);
            pass_id(&mut counter, id);
            changes.push(Kind::Ids(counter));
        }
        match self.imported_version(add, id) {
            Some(known) if known.id != id && is_from(known, &add.origin) => {
                changes.extend(self.set_aside(known)?);
                changes.push(Kind::Version(self.new_version(add, id)?));
            }
            Some(known) if known.id != id => {
                return Err(taken(format!(
                    "version {} of subject {subject:?} has the id {}",
                    known.version, known.id
                )));
            }
            Some(known) => {
                let mut after = known.clone();
                after.is_deleted = add.is_deleted;
                if after.origin.is_empty() {
                    after.origin.clone_from(&add.origin);
                }
                changes.extend((after != *known).then_some(Kind::Version(after)));
            }
            None => changes.push(Kind::Version(self.new_version(add, id)?)),
        }
        if !changes.is_empty() {
            self.effective(subject).mode.require(WRITABLE, subject)?;
        }
        Ok(changes.into_iter().map(put).collect())
    }

    /// Gives a version another number, as a deleted one. Copied records can name its id, or that of
    /// a schema that refers to it, so it must not be erased.
    fn set_aside(&self, old: &StoredVersion) -> Result<Vec<Kind>> {
        let is_free = |number: &u32| {
            let holder = self.numbered(&old.subject, *number);
            holder.is_none_or(|it| it.is_deleted && it.id == old.id)
        };
        let free = (FIRST_ASIDE..=MAX_NUMBER).rfind(is_free);
        let version = free.ok_or_else(|| too_many_versions(&old.subject))?;
        let mut changes = vec![Kind::Version(StoredVersion {
            version,
            is_deleted: true,
            ..old.clone()
        })];
        for id in BTreeSet::from_iter(self.referrers(old).map(|it| it.id)) {
            let mut referrer = StoredSchema::clone(self.schema(id)?);
            for to in &mut referrer.references {
                if to.subject == old.subject && to.version == old.version {
                    to.version = version;
                }
            }
            changes.push(Kind::Schema(referrer));
        }
        Ok(changes)
    }

    /// Returns the version that an import means, if it exists.
    pub(crate) fn imported_version(&self, add: &AddSchema, id: u32) -> Option<&StoredVersion> {
        match add.version {
            0 => self
                .versions(&add.subject, add.is_deleted)
                .rfind(|it| it.id == id),
            number => self.numbered(&add.subject, number),
        }
    }

    /// Returns the entry to store, unless the registry has it.
    fn imported_schema(&self, schema: &StoredSchema) -> Result<Option<StoredSchema>> {
        let (id, [guid, derived]) = (schema.id, guids(schema));
        if self
            .with_guid(guid)
            .any(|it| it.fingerprint != schema.fingerprint)
        {
            return Err(taken(format!("the GUID {guid} belongs to another schema")));
        }
        let Some(known) = self.schemas.get(&id) else {
            return Ok(Some(schema.clone()));
        };
        if known.fingerprint != schema.fingerprint {
            return Err(taken(format!("the id {id} belongs to another schema")));
        }
        // The derived GUID resolves in any case, so one other can take its place.
        let guid = match guids(known)[0] {
            own if own == derived => schema.guid.clone(),
            own if own == guid || guid == derived => known.guid.clone(),
            own => return Err(taken(format!("the id {id} has the GUID {own}"))),
        };
        let content = if known.text.is_empty() {
            schema
        } else {
            &**known
        };
        let merged = StoredSchema {
            guid,
            ..content.clone()
        };
        Ok((merged != **known).then_some(merged))
    }

    fn new_version(&self, add: &AddSchema, id: u32) -> Result<StoredVersion> {
        let subject = add.subject.clone();
        let others = self.subjects.get(&subject).map_or(&[][..], Vec::as_slice);
        let version = match add.version {
            0 => (others.iter().rfind(|it| !is_set_aside(it))).map_or(1, |it| it.version + 1),
            given => given,
        };
        let is_used = add.version == 0 && self.numbered(&subject, version).is_some();
        if others.len() >= MAX_VERSIONS || version > MAX_NUMBER || is_used {
            return Err(too_many_versions(&subject));
        }
        Ok(StoredVersion {
            subject,
            version,
            id,
            is_deleted: add.is_deleted,
            origin: add.origin.clone(),
        })
    }

    /// All versions belong to one subject. Those that have changed since are left out.
    fn plan_removal(&self, removal: &RemoveVersions) -> Plan {
        let is_current = |it: &&StoredVersion| self.numbered(&it.subject, it.version) == Some(*it);
        let versions: Vec<_> = removal.versions.iter().filter(is_current).collect();
        let Some(subject) = versions.first().map(|it| &it.subject) else {
            return Ok(Vec::new());
        };
        self.effective(subject).mode.require(WRITABLE, subject)?;
        let numbers: BTreeSet<_> = versions.iter().map(|it| it.version).collect();
        let stays = |it: &StoredVersion| it.subject != *subject || !numbers.contains(&it.version);
        let (mut changes, mut ids) = (Vec::new(), BTreeSet::new());
        for &version in &versions {
            // The id of a deleted version still resolves, so its references must resolve too.
            let needs_it = |it: &&StoredVersion| stays(it) && (removal.permanent || !it.is_deleted);
            if let Some(referrer) = self.referrers(version).find(needs_it) {
                return Err(SchemaCode::Referenced.error(format!(
                    "the schema with the id {} refers to version {} of subject {subject:?}: delete its versions in the same way first",
                    referrer.id, version.version
                )));
            }
            let deleted = Kind::Version(StoredVersion {
                is_deleted: true,
                ..version.clone()
            });
            changes.push(if removal.permanent {
                remove(&deleted)
            } else {
                put(deleted)
            });
            ids.extend(removal.permanent.then_some(version.id));
        }
        for id in ids.into_iter().filter(|id| !self.uses(*id).any(stays)) {
            let schema = self.schema(id)?;
            changes.push(put(Kind::Schema(StoredSchema {
                id,
                guid: schema.guid.clone(),
                fingerprint: schema.fingerprint.clone(),
                ..StoredSchema::default()
            })));
        }
        if removal.permanent && !self.versions(subject, true).any(stays) {
            changes.push(remove(&Kind::Settings(self.own_settings(subject))));
        }
        Ok(changes)
    }

    fn plan_settings(&self, request: &ConfigureSchemasRequest) -> Plan {
        let (subject, unset) = (&request.subject, SchemaSettings::default());
        if !subject.is_empty() {
            check_subject(subject)?;
        }
        let before = self.own_settings(subject);
        let after = settings::changed(before.clone(), request.changes.as_ref().unwrap_or(&unset))?;
        if after == before {
            return Ok(Vec::new());
        }
        let mode = self.effective(subject).mode;
        if after.mode == before.mode {
            mode.require(WRITABLE, subject)?;
        }
        let is_in_scope =
            |it: &StoredVersion| !it.is_deleted && (subject.is_empty() || it.subject == *subject);
        let begins_import = after.mode == Mode::Import.name() && mode != Mode::Import;
        if begins_import && !request.force && self.subjects.values().flatten().any(is_in_scope) {
            return Err(SchemaCode::NotPermitted.error(format!(
                "{} has schemas, whose ids an import cannot use: add force=true to import beside them",
                settings::scope(subject)
            )));
        }
        if settings::describe(&after) == unset {
            return Ok(vec![remove(&Kind::Settings(after))]);
        }
        // A full registry must be able to leave the mode READONLY, which refuses deletions.
        let changes = vec![put(Kind::Settings(after))];
        match !subject.is_empty() && settings::describe(&before) == unset {
            true => self.within_limit(changes),
            false => Ok(changes),
        }
    }

    fn within_limit(&self, changes: Vec<SchemaChange>) -> Plan {
        let added: usize = changes.iter().map(weight).sum();
        if added > 0 && self.bytes + added > MAX_BYTES {
            return Err(SchemaCode::NotPermitted.error(format!(
                "the registry has reached {MAX_BYTES} bytes: delete unused subjects permanently"
            )));
        }
        Ok(changes)
    }
}

fn too_many_versions(subject: &str) -> SchemaError {
    SchemaCode::NotPermitted.error(format!(
        "subject {subject:?} can have {MAX_VERSIONS} versions, with numbers up to {MAX_NUMBER}: delete some permanently"
    ))
}

fn taken(conflict: String) -> SchemaError {
    SchemaCode::NotPermitted.error(
        conflict + ", and an import replaces nothing: import into a registry that has not used it",
    )
}

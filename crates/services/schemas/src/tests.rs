use std::collections::BTreeMap;

use quipu_coordinator::StoredRecord;
use quipu_model::{
    SchemaRules, SchemaUses, TimestampMs,
    batch::{BatchBuilder, Compression},
};
use quipu_proto::{
    internal::v1::StoredSchema,
    peer::v1::{AddSchema, RemoveVersions, schema_command::Kind as Command},
    v1::{DeleteSchemasRequest, SchemaReference, SchemaVersion},
};

use crate::{
    catalog::Stored,
    entries::MAX_NUMBER,
    error::{Result, SchemaCode},
    ids::{History, MIN_GAP},
    plan::outdated,
    registry::{LATEST, MAX_BYTES, Registry},
    schemas::versions_to_delete,
    source::Source,
};

/// A registry with its compacted log.
#[derive(Default)]
struct Logged {
    registry: Registry,
    history: History,
    log: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

fn record(name: &str, field: &str) -> SchemaVersion {
    let reference = SchemaReference {
        name: field.to_owned(),
        subject: field.to_owned(),
        version: LATEST,
    };
    SchemaVersion {
        text: format!(
            r#"{{"type":"record","name":"{name}","fields":[{{"name":"f","type":"{field}"}}]}}"#
        ),
        references: Vec::from_iter(field.starts_with(char::is_uppercase).then_some(reference)),
        ..SchemaVersion::default()
    }
}

impl Logged {
    fn replay(&self) -> Registry {
        let mut registry = Registry::default();
        for (key, value) in self.log.iter().rev() {
            registry.set(
                Stored::decode(Some(key), value.as_deref())
                    .unwrap()
                    .unwrap()
                    .0,
            );
        }
        registry
    }

    /// Also checks that a repetition changes nothing, and that the log has the whole state.
    fn execute(&mut self, command: &Command) -> Result<()> {
        for change in self.registry.plan(command, &self.history)? {
            self.log.extend([Stored(change.clone()).encode()]);
            self.registry.set(change);
        }
        assert_eq!(self.registry.plan(command, &self.history).unwrap(), []);
        assert_eq!(self.replay(), self.registry);
        Ok(())
    }

    fn command(&self, subject: &str, given: &SchemaVersion, id: u32) -> Command {
        let source = Source::of_request(&self.registry, given, false).unwrap();
        Command::Add(AddSchema {
            subject: subject.to_owned(),
            schema: Some(StoredSchema {
                id,
                ..source.candidate(false).unwrap().schema
            }),
            compatibility: "BACKWARD".to_owned(),
            compared: self
                .registry
                .predecessors(subject)
                .iter()
                .map(|it| it.id)
                .collect(),
            ..AddSchema::default()
        })
    }

    fn register(&mut self, subject: &str, given: &SchemaVersion) -> u32 {
        self.execute(&self.command(subject, given, 0)).unwrap();
        self.registry.version(subject, LATEST, false).unwrap().id
    }

    fn delete(&mut self, subject: &str, permanent: bool) -> Result<()> {
        let request = DeleteSchemasRequest {
            subject: subject.to_owned(),
            version: None,
            permanent,
        };
        let versions = versions_to_delete(&self.registry, &request)?;
        self.execute(&Command::Remove(RemoveVersions {
            versions,
            permanent,
        }))
    }

    /// Imports a version as a mirror of the registry `origin` does.
    fn copy(&mut self, origin: &str, place: (&str, u32), field: &str, id: u32) -> Result<()> {
        let (subject, version) = place;
        let Command::Add(add) = self.command(subject, &record(subject, field), id) else {
            unreachable!()
        };
        self.execute(&Command::Add(AddSchema {
            version,
            origin: origin.to_owned(),
            ..add
        }))
    }

    fn restored(&self, mark: &'static str) -> Self {
        Self {
            registry: self.replay(),
            history: History {
                mark: mark.into(),
                has_losses: true,
            },
            log: self.log.clone(),
        }
    }
}

#[test]
fn a_registration_is_refused_if_its_subject_or_a_reference_has_changed_since_its_check() {
    let mut it = Logged::default();
    let unchecked = it.command("A", &record("A", "string"), 0);
    it.register("A", &record("A", "int"));
    assert_eq!(
        it.execute(&unchecked).unwrap_err().to_string(),
        outdated().to_string()
    );

    let referring = it.command("B", &record("B", "A"), 0);
    it.delete("A", false).unwrap();
    it.delete("A", true).unwrap();
    it.register("A", &record("A", "string"));
    assert_eq!(
        it.execute(&referring).unwrap_err().to_string(),
        outdated().to_string()
    );
}

#[test]
fn an_erased_id_returns_only_with_its_schema() {
    let mut it = Logged::default();
    assert_eq!(it.register("A", &record("A", "int")), 1);
    it.delete("A", false).unwrap();
    it.delete("A", true).unwrap();
    assert!(it.registry.schema(1).is_err());
    let import = it.command("A", &record("A", "long"), 1);
    assert_eq!(
        it.execute(&import).unwrap_err().code,
        SchemaCode::NotPermitted
    );
    assert_eq!(it.register("A", &record("A", "long")), 2);
    assert_eq!(it.register("other", &record("A", "int")), 1);
    assert!(it.registry.schema(1).is_ok());
}

#[test]
fn references_resolve_as_long_as_the_id_of_their_referrer() {
    let mut it = Logged::default();
    it.register("A", &record("A", "int"));
    let id = it.register("B", &record("B", "A"));
    for permanent in [false, true] {
        Source::of_id(&it.registry, id).unwrap().parse().unwrap();
        assert_eq!(
            it.delete("A", permanent).unwrap_err().code,
            SchemaCode::Referenced
        );
        it.delete("B", permanent).unwrap();
        it.delete("A", permanent).unwrap();
    }
    it.register("A", &record("A", "string"));
    assert_ne!(it.register("B", &record("B", "A")), id);
}

#[test]
fn a_mirror_replaces_only_its_own_versions_and_keeps_their_ids() {
    let mut it = Logged::default();
    it.copy("", ("A", 1), "int", 1).unwrap();
    it.copy("east", ("A", 1), "long", 3).unwrap_err();
    it.copy("east", ("A", 1), "int", 1).unwrap();
    it.copy("east", ("B", 1), "A", 2).unwrap();
    for other in ["", "west"] {
        it.copy(other, ("A", 1), "int", 1).unwrap();
        it.copy(other, ("A", 1), "long", 3).unwrap_err();
    }
    for (field, id) in [("long", 3), ("int", 1), ("long", 3)] {
        it.copy("east", ("A", 1), field, id).unwrap();
        assert_eq!(it.registry.version("A", LATEST, true).unwrap().id, id);
        let to = &it.registry.schema(2).unwrap().references[0];
        assert_eq!(it.registry.version("A", to.version, true).unwrap().id, 1);
    }
    assert_eq!(it.registry.versions("A", true).count(), 3);
    it.register("A", &record("A", "double"));
    assert_eq!(it.registry.version("A", LATEST, true).unwrap().version, 2);
}

#[test]
fn a_mirror_deletes_its_versions_that_a_listed_subject_lacks() {
    let mut it = Logged::default();
    it.copy("east", ("A", 1), "int", 1).unwrap();
    it.copy("east", ("A", 2), "long", 2).unwrap();
    it.copy("", ("A", 3), "float", 3).unwrap();
    it.copy("east", ("B", 1), "int", 4).unwrap();
    let listed = [SchemaVersion {
        subject: "A".to_owned(),
        version: 1,
        ..SchemaVersion::default()
    }];
    assert!(it.registry.deletions("", &listed).unwrap().is_empty());
    for deletion in it.registry.deletions("east", &listed).unwrap() {
        it.execute(&deletion).unwrap();
    }
    let all = it.registry.subjects.values().flatten();
    let deleted = Vec::from_iter(all.map(|it| it.is_deleted));
    assert_eq!(deleted, [false, true, false, false]);
}

#[test]
fn ids_leave_one_gap_after_each_loss() {
    let mut it = Logged::default();
    assert!(it.restored("empty").register("A", &record("A", "int")) > MIN_GAP);
    let mut last = it.register("A", &record("A", "int"));
    for (id, mark) in [(7, "first"), (8, "second")] {
        it = it.restored(mark);
        it.execute(&it.command(mark, &record(mark, "bytes"), id))
            .unwrap();
        let next = it.register(mark, &record(mark, "int"));
        assert!(next > last + MIN_GAP);
        last = it.register(mark, &record(mark, "long"));
        assert_eq!(last, next + 1);
    }
}

#[test]
fn registrations_continue_after_imported_ids() {
    let mut it = Logged::default();
    for (id, field) in [(100, "int"), (50, "int"), (MAX_NUMBER, "long")] {
        it.execute(&it.command("A", &record("A", field), id))
            .unwrap();
    }
    assert_eq!(it.register("B", &record("B", "int")), 101);
}

#[test]
fn a_full_registry_refuses_only_new_versions() {
    let mut it = Logged::default();
    it.register("A", &record("A", "int"));
    it.registry.bytes = MAX_BYTES;
    let plan = |subject| {
        it.registry
            .plan(&it.command(subject, &record("A", "int"), 0), &it.history)
    };
    assert_eq!(plan("A").unwrap(), []);
    assert_eq!(plan("B").unwrap_err().code, SchemaCode::NotPermitted);
}

#[test]
fn a_record_needs_a_schema_of_the_subject_that_its_strategy_names() {
    let mut it = Logged::default();
    let cases = [
        ("TopicNameStrategy", "t-value", "A"),
        ("RecordNameStrategy", "B", "B"),
        ("TopicRecordNameStrategy", "t-C", "C"),
    ];
    let ids = cases.map(|(_, subject, name)| it.register(subject, &record(name, "int")));
    for ((strategy, ..), own) in cases.into_iter().zip(ids) {
        let settings = [
            ("confluent.value.schema.validation", "true"),
            ("confluent.value.subject.name.strategy", strategy),
        ];
        let rules = SchemaRules::new(
            &settings
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
        );
        let refused_record = |value: &[u8], header: Option<&[u8]>| {
            let (mut batch, mut uses) =
                (BatchBuilder::new(Compression::Lz4), SchemaUses::new(rules));
            let own = [0, 0, 0, 0, own as u8];
            batch.append(
                TimestampMs::new(1),
                Some(b"any key"),
                None,
                &[("__value_schema_id", Some(&own[..]))],
            );
            let headers = Vec::from_iter(header.map(|it| ("__value_schema_id", Some(it))));
            batch.append(TimestampMs::new(1), None, Some(value), &headers);
            batch
                .build()
                .unwrap()
                .validate_with_schemas(false, &mut uses)
                .unwrap();
            it.registry
                .check_uses("t", rules, &uses)
                .err()
                .map(|it| it.record.unwrap())
        };
        for id in ids {
            let expected = (id != own).then_some(1);
            let guid = [&[1], &it.registry.schemas[&id].guid[..]].concat();
            assert_eq!(refused_record(&[0, 0, 0, 0, id as u8, 9], None), expected);
            assert_eq!(
                refused_record(&[0, 0, 0, 0, own as u8], Some(&guid)),
                expected
            );
        }
        for value in [&b""[..], b"\0\0\0\0", b"\0\0\0\0\x09", b"plain text"] {
            assert_eq!(refused_record(value, None), Some(1));
        }
    }
}

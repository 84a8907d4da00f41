//! The keys of the entries. They are stored, so their form must not change.

use quipu_proto::{
    internal::v1::{SchemaEntry, StoredSchema, StoredVersion, schema_entry::Kind},
    peer::v1::SchemaChange,
};
use uuid::Uuid;

use crate::error::{Result, SchemaCode};

pub const MAX_SUBJECT_BYTES: usize = 1024;
/// Clients keep ids and versions in signed integers.
pub(crate) const MAX_NUMBER: u32 = i32::MAX as u32;
/// The deletion of a subject is one batch.
pub(crate) const MAX_VERSIONS: usize = 10_000;
/// The numbers from here on keep the versions whose own numbers a mirror's source has used again.
pub(crate) const FIRST_ASIDE: u32 = MAX_NUMBER - MAX_VERSIONS as u32;
const ENTRY_OVERHEAD_BYTES: usize = 256;

pub(crate) fn is_set_aside(version: &StoredVersion) -> bool {
    version.is_deleted && version.version >= FIRST_ASIDE
}

/// Returns whether a mirror has copied a version from the registry `origin`.
pub(crate) fn is_from(version: &StoredVersion, origin: &str) -> bool {
    !origin.is_empty() && version.origin == origin
}

fn key_of(kind: &Kind) -> String {
    match kind {
        Kind::Schema(it) => format!("schema:{}", it.id),
        Kind::Version(it) => format!("version:{}:{}", it.version, it.subject),
        Kind::Settings(it) => format!("settings:{}", it.subject),
        Kind::Ids(_) => "ids".to_owned(),
    }
}

pub(crate) fn version_of_key(key: &str) -> Option<(&str, u32)> {
    let (version, subject) = key.strip_prefix("version:")?.split_once(':')?;
    Some((subject, version.parse().ok()?))
}

pub(crate) fn settings_of_key(key: &str) -> Option<&str> {
    key.strip_prefix("settings:")
}

pub(crate) fn put(kind: Kind) -> SchemaChange {
    SchemaChange {
        key: key_of(&kind),
        entry: Some(SchemaEntry { kind: Some(kind) }),
    }
}

pub(crate) fn remove(kind: &Kind) -> SchemaChange {
    SchemaChange {
        key: key_of(kind),
        entry: None,
    }
}

/// Returns the bytes with which an entry counts against the limit of the registry.
pub(crate) fn weight(entry: &impl prost::Message) -> usize {
    ENTRY_OVERHEAD_BYTES + entry.encoded_len()
}

/// Returns the GUID that a schema shows, and the one that follows from its content. They differ
/// only after an import.
pub(crate) fn guids(schema: &StoredSchema) -> [Uuid; 2] {
    [&schema.guid, &schema.fingerprint]
        .map(|it| Uuid::from_bytes(it.first_chunk().copied().unwrap_or_default()))
}

pub(crate) fn check_subject(subject: &str) -> Result<()> {
    let problem = if subject.is_empty() || subject.len() > MAX_SUBJECT_BYTES {
        format!("use 1 to {MAX_SUBJECT_BYTES} bytes")
    } else if subject.contains(char::is_control) {
        "remove its control characters".to_owned()
    } else if subject.starts_with(":.") || subject.starts_with(":*:") {
        "contexts are not supported, so use a prefix without the leading colon".to_owned()
    } else {
        return Ok(());
    };
    let start: String = subject.chars().take(64).collect();
    Err(SchemaCode::InvalidSubject.error(format!("the subject {start:?} is invalid: {problem}")))
}

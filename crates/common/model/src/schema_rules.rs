//! The settings with which a topic requires known schemas, and the schemas that records name.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
};

use uuid::Uuid;

/// The header with the schema of the key. It has priority over the key's first bytes.
pub const KEY_SCHEMA_ID: &str = "__key_schema_id";
/// The same for the value.
pub const VALUE_SCHEMA_ID: &str = "__value_schema_id";

/// The rule by which a serializer derives its subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubjectStrategy {
    /// `TOPIC-key` or `TOPIC-value`.
    Topic,
    /// The name of the schema's record.
    Record,
    /// `TOPIC-RECORD`.
    TopicRecord,
}

impl SubjectStrategy {
    pub(crate) fn parse(value: &str) -> Option<Self> {
        let class = value.strip_prefix("io.confluent.kafka.serializers.subject.");
        match class.unwrap_or(value) {
            "TopicNameStrategy" => Some(Self::Topic),
            "RecordNameStrategy" => Some(Self::Record),
            "TopicRecordNameStrategy" => Some(Self::TopicRecord),
            _ => None,
        }
    }
}

/// A part of a record that can have a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordPart {
    /// The key of a record.
    Key,
    /// The value of a record.
    Value,
}

impl RecordPart {
    /// Returns `key` or `value`.
    pub fn name(self) -> &'static str {
        ["key", "value"][self as usize]
    }
}

/// The strategy for each part of a record that needs a known schema.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SchemaRules([Option<SubjectStrategy>; 2]);

impl SchemaRules {
    pub(crate) const SWITCHES: [&str; 2] = [
        "confluent.key.schema.validation",
        "confluent.value.schema.validation",
    ];
    pub(crate) const STRATEGIES: [&str; 2] = [
        "confluent.key.subject.name.strategy",
        "confluent.value.subject.name.strategy",
    ];

    /// Reads the validated settings of a topic.
    pub fn new(settings: &HashMap<String, String>) -> Self {
        let get = |name: &str| settings.get(name).map_or("", |it| it.trim());
        Self([0, 1].map(|part| {
            let strategy = SubjectStrategy::parse(get(Self::STRATEGIES[part]));
            let is_on = get(Self::SWITCHES[part]).eq_ignore_ascii_case("true");
            is_on.then_some(strategy.unwrap_or(SubjectStrategy::Topic))
        }))
    }

    /// Returns whether a setting belongs to these rules.
    pub fn knows(setting: &str) -> bool {
        Self::SWITCHES.contains(&setting) || Self::STRATEGIES.contains(&setting)
    }

    /// Returns whether any part needs a schema.
    #[inline]
    pub fn is_on(self) -> bool {
        !matches!(self.0, [None, None])
    }

    /// Returns `None` if the part needs no schema.
    pub fn strategy(self, part: RecordPart) -> Option<SubjectStrategy> {
        self.0[part as usize]
    }
}

/// How a record names its schema, in Confluent's wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SchemaTag {
    /// The record names no schema.
    Missing,
    /// The byte 0 and an id.
    Id(u32),
    /// The byte 1 and a GUID.
    Guid(Uuid),
}

impl SchemaTag {
    #[inline(always)]
    fn parse(bytes: &[u8]) -> Self {
        match *bytes {
            [0, a, b, c, d, ..] => Self::Id(u32::from_be_bytes([a, b, c, d])),
            [1, ref rest @ ..] => rest
                .first_chunk()
                .map_or(Self::Missing, |it| Self::Guid(Uuid::from_bytes(*it))),
            _ => Self::Missing,
        }
    }
}

impl fmt::Display for SchemaTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => f.write_str("no schema id"),
            Self::Id(id) => write!(f, "the schema id {id}"),
            Self::Guid(guid) => write!(f, "the schema GUID {guid}"),
        }
    }
}

/// The different schemas that the records of a batch name.
#[derive(Clone, Debug)]
pub struct SchemaUses {
    rules: SchemaRules,
    /// The tags in the headers of the present record.
    in_headers: [Option<SchemaTag>; 2],
    /// Most records repeat the tags of their predecessor.
    last: [Option<SchemaTag>; 2],
    first_records: BTreeMap<(RecordPart, SchemaTag), u32>,
}

impl SchemaUses {
    /// The number of schemas that a batch may name.
    pub const MAX: usize = 4096;

    /// Collects the parts for which the rules require a schema.
    pub fn new(rules: SchemaRules) -> Self {
        Self {
            rules,
            in_headers: [None; 2],
            last: [None; 2],
            first_records: BTreeMap::new(),
        }
    }

    /// Notes a header of the next record. It has priority over the first bytes of its part.
    #[inline(always)]
    pub fn add_header(&mut self, name: &[u8], value: Option<&[u8]>) {
        const KEY: &[u8] = KEY_SCHEMA_ID.as_bytes();
        const VALUE: &[u8] = VALUE_SCHEMA_ID.as_bytes();
        match name {
            KEY => self.in_headers[0] = value.map(SchemaTag::parse),
            VALUE => self.in_headers[1] = value.map(SchemaTag::parse),
            _ => {}
        }
    }

    /// Notes a record after its headers. A null part needs no schema.
    #[inline(always)]
    pub fn add_record(&mut self, index: u32, key: Option<&[u8]>, value: Option<&[u8]>) {
        self.add_part(index, RecordPart::Key, key);
        self.add_part(index, RecordPart::Value, value);
    }

    #[inline(always)]
    fn add_part(&mut self, index: u32, part: RecordPart, bytes: Option<&[u8]>) {
        if self.rules.strategy(part).is_none() {
            return;
        }
        let in_header = self.in_headers[part as usize].take();
        let Some(bytes) = bytes else { return };
        let tag = in_header.unwrap_or_else(|| SchemaTag::parse(bytes));
        if self.last[part as usize] != Some(tag) {
            self.add_other(index, part, tag);
        }
    }

    #[cold]
    fn add_other(&mut self, index: u32, part: RecordPart, tag: SchemaTag) {
        self.last[part as usize] = Some(tag);
        if !self.has_too_many() {
            self.first_records.entry((part, tag)).or_insert(index);
        }
    }

    /// Returns whether the batch exceeds [`Self::MAX`]. The list is incomplete then.
    pub fn has_too_many(&self) -> bool {
        self.first_records.len() > Self::MAX
    }

    /// Returns each use with the index of its first record.
    pub fn list(&self) -> impl Iterator<Item = (u32, RecordPart, SchemaTag)> {
        let uses = self.first_records.iter();
        uses.map(|(&(part, tag), &index)| (index, part, tag))
    }
}

//! The decisions that all exporters of one place must share. A directory has them in
//! `_export.json`, and an Iceberg table in a property.

use std::{collections::BTreeMap, fmt};

use anyhow::{Context, Result, bail, ensure};
use quipu_client::{Cursor, Offset, TimestampMs};
use quipu_columnar::{Lineage, Notation, Schema};
use quipu_options::{ExportArgs, TimeRange};
use serde::{Deserialize, Serialize};

use crate::{
    report::say_once,
    source::Topic,
    store::Store,
    values::{Encoding, Values},
};

/// Query engines skip a name that begins with an underscore.
pub(crate) const PATH: &str = "_export.json";
const VERSION: u32 = 1;
/// An exporter that does not know [`Manifest::times`] must not add rows.
const VERSION_WITH_TIMES: u32 = 2;
/// An exporter that does not know [`Manifest::notation`] would read the same texts differently.
const VERSION_WITH_NOTATION: u32 = 3;

/// The name of an export in messages.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) name: String,
    /// The option that selects it.
    pub(crate) option: &'static str,
}

impl Place {
    pub(crate) fn of(store: &Store) -> Self {
        let (name, option) = (store.to_string(), "--out");
        Self { name, option }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    version: u32,
    /// A topic that is created again has the same name, but another id and other records.
    topic_id: String,
    /// The number of partitions when the export began.
    partitions: u32,
    /// The offset at which the first file of a partition starts. Two exporters would otherwise
    /// resolve a position such as `@-1h` differently, and write chains that overlap.
    starts: BTreeMap<u32, u64>,
    /// The cursor of each start that has a baseline. Without it, the export would fail for the
    /// tombstones and records that were lost before it began.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    cursors: BTreeMap<u32, String>,
    /// The exact range of times. The files pass over the offsets of other records, so an export
    /// with another range would lack those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    times: Option<Times>,
    /// The encoding of the record values. It has no effect while `schema` is `None`.
    encoding: Encoding,
    /// The full name of the message of `--protobuf-schema`. Another message can decode the same
    /// bytes without an error, and would fill the columns with other fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    protobuf_message: Option<String>,
    /// The schema of the record values. It is unknown until the topic has a record with a value.
    schema: Option<Schema>,
    /// An exporter that does not know it puts a renamed field into `_rest`.
    #[serde(default, skip_serializing_if = "Lineage::is_empty")]
    lineage: Lineage,
    /// Whether `schema` was inferred with `--infer-types`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    reads_text: bool,
    /// `--time-zone` and `--null`. A text must have the same meaning in all files.
    #[serde(flatten)]
    notation: Notation,
}

/// In milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Times {
    from: Option<i64>,
    to: Option<i64>,
}

impl Times {
    fn of(args: &ExportArgs) -> Option<Self> {
        let times = args.times();
        let is_exact = times != TimeRange::default() && !args.completeness.approximate_times;
        is_exact.then(|| Self {
            from: times.from.map(TimestampMs::get),
            to: times.to.map(TimestampMs::get),
        })
    }

    fn options(self) -> String {
        let mut options = Vec::new();
        for (name, time) in [("from", self.from), ("to", self.to)] {
            if let Some(time) = time.and_then(|it| TimestampMs::new(it).to_rfc3339()) {
                options.push(format!("--{name} @{time}"));
            }
        }
        options.join(" ")
    }
}

impl Manifest {
    pub(crate) fn new(topic: &Topic, args: &ExportArgs) -> Self {
        let times = Times::of(args);
        Self {
            version: times.map_or(VERSION, |_| VERSION_WITH_TIMES),
            topic_id: topic.id.clone(),
            partitions: topic.partitions,
            times,
            starts: BTreeMap::new(),
            cursors: BTreeMap::new(),
            encoding: Encoding::Raw,
            protobuf_message: None,
            schema: None,
            lineage: Lineage::default(),
            reads_text: false,
            notation: Notation::default(),
        }
    }

    /// `name` is that of the stored manifest, and `option` selects its export.
    pub(crate) fn parse(bytes: &[u8], name: &str, option: &str) -> Result<Self> {
        #[derive(Deserialize)]
        struct Header {
            version: u32,
        }
        let corrupt = || format!("{name} is corrupt (restore it, or use another {option})");
        let Header { version } = serde_json::from_slice(bytes).with_context(corrupt)?;
        ensure!(
            matches!(version, VERSION..=VERSION_WITH_NOTATION),
            "{name} has version {version}: use a newer quipu-export"
        );
        serde_json::from_slice(bytes).with_context(corrupt)
    }

    pub(crate) fn schema(&self) -> Option<Schema> {
        let mut schema = self.schema.clone()?;
        schema.lineage = self.lineage.clone();
        Some(schema)
    }

    pub(crate) fn set_schema(&mut self, mut schema: Schema) {
        self.lineage = std::mem::take(&mut schema.lineage);
        self.schema = Some(schema);
    }

    pub(crate) fn check_topic(&self, place: &Place, topic: &Topic) -> Result<()> {
        let option = place.option;
        let wait = match topic.lags {
            true => ", or wait for the next restore point if the export has the newer topic",
            false => "",
        };
        ensure!(
            self.topic_id == topic.id,
            "{place} contains the export of another topic with this name, which was deleted or is in another cluster: use another {option}{wait}"
        );
        Ok(())
    }

    /// A later `--from`, or none, continues the export, so that a relative time can be repeated.
    pub(crate) fn check_times(&self, place: &Place, args: &ExportArgs) -> Result<()> {
        let (option, given) = (place.option, args.times());
        let Some(stored) = self.times else {
            ensure!(
                !args.completeness.exact_times || given == TimeRange::default(),
                "the export in {place} began without exact times: use another {option}"
            );
            if Times::of(args).is_some() {
                say_once(format!(
                    "note: the export in {place} began without exact times, so a time stands for the offset of the first record that has reached it"
                ));
            }
            return Ok(());
        };
        let exact = self.times();
        ensure!(
            given.to == exact.to
                && given.from.is_none_or(|from| Some(from) >= exact.from)
                && !args.completeness.approximate_times,
            "the export in {place} has only the records of {}: use these options, or another {option}; an export whose --to moves on must begin with --approximate-times",
            stored.options()
        );
        Ok(())
    }

    /// Returns the times by which the export selects its records.
    pub(crate) fn times(&self) -> TimeRange {
        self.times.map_or_else(TimeRange::default, |it| TimeRange {
            from: it.from.map(TimestampMs::new),
            to: it.to.map(TimestampMs::new),
        })
    }

    /// Takes the schema and the encoding from a sample.
    pub(crate) fn set_sample(&mut self, schema: Option<Schema>, values: &Values) {
        if let Some(schema) = schema {
            self.set_schema(schema);
        }
        self.encoding = values.encoding();
        self.protobuf_message = values.protobuf_message().map(str::to_owned);
        self.reads_text = values.reads_text;
        self.notation = values.notation.clone();
        if self.notation != Notation::default() {
            self.version = VERSION_WITH_NOTATION;
        }
    }

    /// Makes the options and the manifest agree. `--schema` can add columns.
    pub(crate) fn reconcile(&mut self, place: &Place, values: &mut Values) -> Result<()> {
        let option = place.option;
        match (self.encoding, values.encoding()) {
            (stored, given) if stored == given => {}
            // A decoder with a registry reads plain JSON too.
            (Encoding::Json, Encoding::Confluent) => {}
            // Only the user knows whether the cluster has imported the ids of the other registry.
            (Encoding::Confluent, Encoding::Json) if values.expects_schemas => {}
            (Encoding::Raw, _) if values.may_be_raw => values.stop_decoding(),
            (stored, given) => bail!(
                "the export in {place} uses {stored}, not {given}: use the same option, or another {option}"
            ),
        }
        if let Some(given) = values.protobuf_message() {
            let stored = self
                .protobuf_message
                .get_or_insert_with(|| given.to_owned());
            ensure!(
                stored.as_str() == given,
                "the export in {place} uses the message {stored}, not {given}: use --protobuf-message {stored}, or another {option}"
            );
        }
        ensure!(
            self.reads_text || !values.reads_text,
            "the export in {place} has its columns already, and --infer-types cannot change them: use another {option}"
        );
        if let (Some(given), Some(stored)) = (&values.schema, &mut self.schema) {
            given.check_extends(stored).with_context(|| {
                format!("--schema does not match the export in {place} (use another {option})")
            })?;
            stored.clone_from(given);
        }
        self.reconcile_notation(place, &mut values.notation)
    }

    /// An option that is left out has its stored value.
    fn reconcile_notation(&self, place: &Place, given: &mut Notation) -> Result<()> {
        let option = place.option;
        let Notation {
            time_zone,
            null_markers,
        } = &self.notation;
        match (time_zone, &given.time_zone) {
            (_, None) => given.time_zone.clone_from(time_zone),
            (Some(stored), Some(zone)) => ensure!(
                stored == zone,
                "the export in {place} uses --time-zone {stored}, not {zone}: use the same zone, or another {option}"
            ),
            (None, Some(zone)) => ensure!(
                zone.is_utc(),
                "the export in {place} began without --time-zone, so it uses UTC: use another {option}"
            ),
        }
        ensure!(
            given.null_markers.is_empty() || given.null_markers == *null_markers,
            "the export in {place} has the null markers {:?}, and --null cannot change them: use another {option}",
            Vec::from_iter(null_markers)
        );
        given.null_markers.clone_from(null_markers);
        Ok(())
    }

    pub(crate) fn start(&self, partition: u32) -> Option<Cursor> {
        let offset = Offset::new(*self.starts.get(&partition)?);
        let cursor = self.cursors.get(&partition).and_then(|it| it.parse().ok());
        Some(Cursor {
            offset,
            ..cursor.unwrap_or_default()
        })
    }

    /// Returns whether the partition was added to the topic after the export began.
    pub(crate) fn is_added(&self, partition: u32) -> bool {
        partition >= self.partitions
    }

    pub(crate) fn set_start(&mut self, partition: u32, start: Cursor) {
        let Cursor {
            offset, baseline, ..
        } = start;
        self.starts.insert(partition, offset.get());
        let text = Cursor::with_baseline(offset, baseline).to_string();
        if text != offset.to_string() {
            self.cursors.insert(partition, text);
        }
    }
}

//! The decisions that all exporters of one place must share. A directory has them in
//! `_export.json`, and an Iceberg table in a property.

use std::{collections::BTreeMap, fmt, ops::Range};

use anyhow::{Context, Result, bail, ensure};
use quipu_client::{Baseline, Cursor, Offset, TimestampMs};
use quipu_columnar::{Lineage, Notation, Rules, Schema};
use quipu_options::{ExportArgs, TimeRange};
use serde::{Deserialize, Serialize};

use crate::{
    history::{Backfill, History, Lane},
    report::say_once,
    source::Topic,
    store::{Object, Store},
    times::Times,
    values::{Encoding, Values, is_field},
};

/// Query engines skip a name that begins with an underscore.
pub(crate) const PATH: &str = "_export.json";
/// An earlier exporter would not widen columns, omit fields or respect the history.
const VERSION: u32 = 4;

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
    pub(crate) topic_id: String,
    /// The number of partitions when the export began.
    partitions: u32,
    /// The offset at which the first file of a partition starts. Two exporters would otherwise
    /// resolve a position such as `@-1h` differently, and write chains that overlap.
    starts: BTreeMap<u32, u64>,
    /// The baseline of each partition, as a cursor. Without it, the export would fail for the
    /// tombstones and records that were lost before it began, or whose loss it has accepted.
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
    pub(crate) reads_text: bool,
    /// `--time-zone` and `--null`. A text must have the same meaning in all files.
    #[serde(flatten)]
    pub(crate) notation: Notation,
    #[serde(default, skip_serializing_if = "Rules::is_empty")]
    rules: Rules,
    #[serde(default)]
    pub(crate) history: History,
}

impl Manifest {
    pub(crate) fn new(topic: &Topic, args: &ExportArgs) -> Self {
        let times = Times::of(args);
        Self {
            version: VERSION,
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
            rules: Rules::default(),
            history: History::default(),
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
            matches!(version, 1..=VERSION),
            "{name} has version {version}: use a newer quipu-export"
        );
        serde_json::from_slice(bytes).with_context(corrupt)
    }

    /// Returns the manifest of a directory, and its version there.
    pub(crate) async fn read(store: &Store) -> Result<Option<(Self, Object)>> {
        let Some(object) = store.read(PATH).await? else {
            return Ok(None);
        };
        Ok(Some((
            Self::parse(&object.bytes, &format!("{store}/{PATH}"), "--out")?,
            object,
        )))
    }

    /// Must precede the write of a changed manifest.
    pub(crate) fn raise_version(&mut self) {
        self.version = VERSION;
    }

    pub(crate) fn schema(&self) -> Option<Schema> {
        let mut schema = self.schema.clone()?;
        schema.lineage = self.lineage.clone();
        schema.rules = self.rules.clone();
        Some(schema)
    }

    pub(crate) fn set_schema(&mut self, mut schema: Schema) {
        self.lineage = std::mem::take(&mut schema.lineage);
        self.rules = std::mem::take(&mut schema.rules);
        self.schema = Some(schema);
    }

    pub(crate) fn check_topic(&self, place: &Place, topic: &Topic) -> Result<()> {
        let option = place.option;
        let resume = match self.history.former_topics.contains(&topic.id) {
            true => "",
            false => "continue it with this topic by --resume, or ",
        };
        let wait = match topic.lags {
            true => ", or wait for the next restore point if the export has the newer topic",
            false => "",
        };
        ensure!(
            self.topic_id == topic.id,
            "{place} contains the export of another topic with this name, which was deleted or is in another cluster: {resume}use another {option}{wait}"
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
                && (args.backfill || given.from.is_none_or(|from| Some(from) >= exact.from))
                && !args.completeness.approximate_times,
            "the export in {place} has only the records of {}: use these options, --backfill for an earlier --from, or another {option}; an export whose --to moves on must begin with --approximate-times",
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
    }

    /// Makes the options and the manifest agree.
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
        self.reconcile_notation(place, &mut values.notation)
    }

    /// Applies `--schema`, `--column` and `--omit`. The columns of an export that `has_rows` stay.
    pub(crate) fn choose_columns(
        &mut self,
        place: &Place,
        args: &ExportArgs,
        given: Option<&Schema>,
        has_rows: bool,
    ) -> Result<()> {
        let Some(stored) = self.schema() else {
            return Ok(());
        };
        let mut schema = given.unwrap_or(&stored).clone();
        (schema.lineage, schema.rules) = (stored.lineage.clone(), stored.rules.clone());
        for field in &args.omit {
            ensure!(
                self.encoding != Encoding::Raw || !is_field(field),
                "the export in {place} does not decode its values, so it cannot omit {field:?}: name their encoding"
            );
            if !schema.rules.omitted.insert(field.clone()) || !has_rows {
                continue;
            }
            if is_field(field) && !stored.may_have(field) {
                say_once(format!(
                    "warning: the export in {place} has no column for the field {field:?}: check the name in --omit; earlier rows keep what they have in _rest and _value"
                ));
            } else {
                say_once(format!(
                    "warning: the earlier rows of {place} keep the field {field:?}: export to another {} to be rid of it",
                    place.option
                ));
            }
        }
        let unpinned = schema.clone();
        for choice in &args.column {
            schema
                .pin(choice)
                .with_context(|| format!("cannot use --column {choice}"))?;
        }
        let changes = schema.changes_since(&unpinned);
        for change in changes.iter().filter(|it| it.earlier_type().is_none()) {
            say_once(format!(
                "warning: the export in {place} has found no field {:?} so far, so its column can stay empty: check the name in --column",
                change.field
            ));
        }
        let mut without_omitted = schema.clone();
        without_omitted.drop_omitted();
        if !has_rows || without_omitted.check_extends(&stored).is_ok() {
            schema = without_omitted;
        } else {
            schema.check_extends(&stored).with_context(|| {
                format!(
                    "--schema or --column does not match the export in {place} (use another {})",
                    place.option
                )
            })?;
        }
        self.set_schema(schema);
        Ok(())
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

    /// Returns the position at which each partition of a lane starts.
    pub(crate) fn starts(&self, lane: Lane) -> BTreeMap<u32, Offset> {
        match self.history.backfill(lane) {
            Some(backfill) => backfill
                .ranges
                .iter()
                .map(|(it, range)| (*it, Offset::new(range.start)))
                .collect(),
            None => self
                .starts
                .iter()
                .map(|(it, start)| (*it, Offset::new(*start)))
                .collect(),
        }
    }

    /// Returns the first position of a partition in any lane.
    pub(crate) fn first(&self, partition: u32) -> Option<Offset> {
        let ranges = self
            .history
            .backfills
            .iter()
            .filter_map(|it| it.ranges.get(&partition));
        ranges
            .map(|it| it.start)
            .chain(self.starts.get(&partition).copied())
            .min()
            .map(Offset::new)
    }

    /// Adds the records from `from` on that the export lacks. `spans` has the offset of `from` and
    /// the current end of each partition.
    pub(crate) fn add_backfill(
        &mut self,
        from: Option<TimestampMs>,
        spans: &BTreeMap<u32, Range<Offset>>,
    ) {
        let (from, mut times) = (from.map(TimestampMs::get), Times::default());
        // The export has passed over the late records of earlier times, at any offset.
        if let Some(stored) = self.times.as_mut().filter(|it| it.from.is_some()) {
            if from >= stored.from {
                return;
            }
            times = Times {
                from,
                to: std::mem::replace(&mut stored.from, from),
            };
        }
        let ranges = spans.iter().filter_map(|(&partition, span)| {
            let end = times.to.map_or(self.first(partition), |_| Some(span.end))?;
            (span.start < end).then(|| (partition, span.start.get()..end.get()))
        });
        let ranges: BTreeMap<_, _> = ranges.collect();
        if !ranges.is_empty() {
            self.history.backfills.push(Backfill {
                ranges,
                times,
                is_complete: false,
            });
        }
    }

    /// Returns the losses of a partition that do not concern the export.
    pub(crate) fn baseline(&self, partition: u32) -> Baseline {
        let cursor = self
            .cursors
            .get(&partition)
            .and_then(|it| it.parse::<Cursor>().ok());
        cursor.unwrap_or_default().baseline
    }

    pub(crate) fn set_baseline(&mut self, partition: u32, baseline: Baseline) {
        match baseline == Baseline::default() {
            true => self.cursors.remove(&partition),
            false => self.cursors.insert(
                partition,
                Cursor::with_baseline(Offset::ZERO, baseline).to_string(),
            ),
        };
    }

    /// Returns whether the partition was added to the topic after the export began.
    pub(crate) fn is_added(&self, partition: u32) -> bool {
        partition >= self.partitions
    }

    pub(crate) fn set_start(&mut self, partition: u32, start: Cursor) {
        self.starts.insert(partition, start.offset.get());
        self.set_baseline(partition, start.baseline);
    }
}

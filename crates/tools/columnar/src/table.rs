//! Builds Arrow record batches with one row for each record.

use std::{mem::take, sync::Arc};

use arrow_array::{
    ArrayRef, ListArray, RecordBatch, StructArray,
    builder::{
        ArrayBuilder, BinaryBuilder, BooleanBuilder, Int32Builder, Int64Builder, StringBuilder,
        TimestampMillisecondBuilder,
    },
};
use arrow_buffer::OffsetBuffer;
use arrow_schema::Field;
use jiter::JiterResult;
use quipu_decode::Decoder;
use quipu_model::{
    TimestampMs,
    batch::{Record, RecordHeader},
};

use crate::{
    column::{Columns, Misses, Tally, list_item},
    description::{KEY_FIELD, Part},
    evolve::{Cause, Need},
    notation::Notation,
    object::{key, next_text, parser, syntax_error},
    readings::{Object, Readings, Unread},
    schema::Schema,
    widen::Sample,
};

/// The size at which a batch is full. Larger batches fall out of the processor's cache.
const BATCH_BYTES: usize = 2 << 20;
/// The typical size of a value in a column, without the bytes of a string.
const CELL_BYTES: usize = 8;
/// The number of columns that do not depend on the schema.
const FIXED_COLUMNS: usize = 9;

/// The decoders for one record.
#[derive(Clone, Copy, Debug)]
pub struct Decoders<'a> {
    /// It applies only to a key that names its schema.
    pub key: Option<&'a Decoder>,
    /// The decoder of the value.
    pub value: &'a Decoder,
}

impl<'a> From<&'a Decoder> for Decoders<'a> {
    fn from(value: &'a Decoder) -> Self {
        Self { key: None, value }
    }
}

/// The outcome of [`TableBuilder::push`].
#[derive(Debug)]
pub enum Pushed {
    /// The record has a row.
    Added,
    /// The record has no row yet. It needs a builder whose schema [follows](Schema::follow) this.
    NeedsColumns(Need),
}

/// The records that a builder refuses, instead of putting their values in `_rest`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Growth {
    /// None.
    #[default]
    Fixed,
    /// Those with a value that does not fit its column.
    Types,
    /// Also those with a field that lacks a column.
    Columns,
}

/// Collects records as the rows of an Arrow record batch. The crate's documentation lists the
/// columns.
///
/// Call [`finish`](Self::finish) whenever the builder [is full](Self::is_full). A batch cannot hold
/// more than 2 GiB in one column.
#[derive(Debug)]
pub struct TableBuilder {
    partitions: Int32Builder,
    offsets: Int64Builder,
    timestamps: TimestampMillisecondBuilder,
    keys: BinaryBuilder,
    headers: Headers,
    fields: Fields,
    rests: StringBuilder,
    values: BinaryBuilder,
    errors: StringBuilder,
    tombstones: BooleanBuilder,
    readings: Readings,
    growth: Growth,
    has_key_column: bool,
    omits: Omits,
    /// The JSON of a key and of a value in Avro or Protobuf.
    buffers: [Vec<u8>; 2],
    /// The number of columns.
    width: usize,
    /// An estimate of the memory that the rows take.
    bytes: usize,
    has_assumed_utc: bool,
}

/// The parts of a record that no row has.
#[derive(Debug)]
struct Omits {
    key: bool,
    headers: bool,
    /// A value that is not decoded can contain an omitted field.
    bytes: bool,
}

impl Omits {
    fn of(schema: &Schema) -> Self {
        let omitted = &schema.rules.omitted;
        let is_of_key = |it: &String| it == "_key" || it.split('.').next() == Some(KEY_FIELD);
        Self {
            key: omitted.iter().any(is_of_key),
            headers: omitted.contains("_headers"),
            bytes: omitted.iter().any(|it| !is_of_key(it) && it != "_headers"),
        }
    }
}

impl TableBuilder {
    /// Creates an empty builder.
    pub fn new(schema: &Schema) -> Self {
        let widths = schema.fields.iter().map(|(_, field)| field.width());
        let mut readings = Readings::default();
        readings.schema = schema.clone();
        Self {
            partitions: Int32Builder::new(),
            offsets: Int64Builder::new(),
            timestamps: TimestampMillisecondBuilder::new().with_timezone("UTC"),
            keys: BinaryBuilder::new(),
            headers: Headers::default(),
            fields: Fields {
                columns: Columns::new(&schema.fields, true),
                notation: Notation::default(),
                rest: String::new(),
                misses: Misses::default(),
                tally: Tally::default(),
            },
            rests: StringBuilder::new(),
            values: BinaryBuilder::new(),
            errors: StringBuilder::new(),
            tombstones: BooleanBuilder::new(),
            readings,
            growth: Growth::Fixed,
            omits: Omits::of(schema),
            has_key_column: schema.fields.iter().any(|it| it.0 == KEY_FIELD),
            buffers: Default::default(),
            width: FIXED_COLUMNS + widths.sum::<usize>(),
            bytes: 0,
            has_assumed_utc: false,
        }
    }

    /// Reads texts in this notation.
    #[must_use]
    pub fn with_notation(mut self, notation: &Notation) -> Self {
        self.fields.notation = notation.clone();
        self.readings.notation = notation.clone();
        self
    }

    /// Refuses the records for which the schema must change.
    #[must_use]
    pub fn with_growth(mut self, growth: Growth) -> Self {
        self.growth = growth;
        self.readings.follows = growth == Growth::Columns;
        self
    }

    /// Returns a sentence for each field that has lost its name or its type since the last call.
    pub fn take_warnings(&mut self) -> Vec<String> {
        take(&mut self.readings.warnings)
    }

    /// Returns whether any time so far was taken for UTC, because the notation has no zone either.
    pub fn has_assumed_utc(&self) -> bool {
        self.has_assumed_utc
    }

    /// Adds a row. Only a builder [with growth](Self::with_growth) can refuse it.
    pub fn push<'a>(
        &mut self,
        decoders: impl Into<Decoders<'a>>,
        partition: u32,
        record: &Record,
    ) -> Pushed {
        let mut buffers = take(&mut self.buffers);
        let pushed = self.push_with(decoders.into(), partition, record, &mut buffers);
        self.buffers = buffers;
        pushed.map_or_else(Pushed::NeedsColumns, |()| Pushed::Added)
    }

    fn push_with(
        &mut self,
        decoders: Decoders<'_>,
        partition: u32,
        record: &Record,
        [key_buffer, value_buffer]: &mut [Vec<u8>; 2],
    ) -> Result<(), Need> {
        let wants_key = self.has_key_column || self.readings.follows;
        let mut read =
            |part, decoder, bytes, buffer| match self.readings.read(part, decoder, bytes, buffer) {
                Ok(object) => Ok(Ok(object)),
                Err(Unread::Invalid(error)) => Ok(Err(error)),
                Err(Unread::NeedsColumns(description)) => Err(Need(Cause::Writer(description))),
            };
        let value = record.value.as_deref();
        let decoded = value.map_or(Ok(Ok(None)), |it| {
            read(Part::Value, decoders.value, it, value_buffer)
        })?;
        let key = match decoders
            .key
            .zip(record.key.as_deref())
            .filter(|_| wants_key)
        {
            // A number in big-endian bytes looks like a header too, so an error means nothing.
            Some((decoder, key)) => read(Part::Key, decoder, key, key_buffer)?.ok().flatten(),
            None => None,
        };

        let row = self.offsets.len();
        self.fields.clear();
        let pushed = decoded.and_then(|object| {
            let pushed = object.map(|it| self.push_fields(&it, row));
            pushed.transpose().map_err(syntax_error)
        });
        let (mut error, mut bytes, mut need) = (None, None, None);
        match pushed {
            Ok(Some(needed)) => need = needed,
            undecoded => {
                self.fields.columns.truncate(row);
                self.fields.clear();
                bytes = value.filter(|_| !self.omits.bytes);
                error = undecoded.err().map(|error| error.to_string());
                self.bytes += value.map_or(0, <[u8]>::len) + error.as_ref().map_or(0, String::len);
            }
        }
        if let Some(key) = key.filter(|_| self.has_key_column && need.is_none()) {
            let pushed = self.push_fields(&key, row);
            debug_assert!(pushed.is_ok(), "the syntax of a key is checked");
            need = pushed.ok().flatten();
        }
        if let Some(need) = need {
            self.fields.columns.truncate(row);
            return Err(need);
        }
        self.push_envelope(partition, record);
        self.values.append_option(bytes);
        self.rests.append_option(self.fields.rest());
        self.errors
            .append_option(error.or_else(|| self.fields.misfit()));
        self.fields.columns.pad(row + 1);
        Ok(())
    }

    fn push_envelope(&mut self, partition: u32, record: &Record) {
        self.partitions.append_value(partition.cast_signed());
        self.offsets.append_value(record.offset.get().cast_signed());
        let timestamp = (record.timestamp != TimestampMs::NONE).then_some(record.timestamp.get());
        self.timestamps.append_option(timestamp);
        self.keys
            .append_option(record.key.as_ref().filter(|_| !self.omits.key));
        self.bytes += self.width * CELL_BYTES + record.key.as_ref().map_or(0, |key| key.len());
        self.bytes += self.headers.push(if self.omits.headers {
            &[]
        } else {
            &record.headers
        });
        self.tombstones.append_value(record.value.is_none());
    }

    /// Returns what the schema needs for these fields, if the builder refuses them.
    fn push_fields(&mut self, object: &Object<'_>, row: usize) -> JiterResult<Option<Need>> {
        self.fields.push(&object.json, row)?;
        self.bytes += object.json.len() + self.fields.tally.cells * CELL_BYTES;
        self.has_assumed_utc |= self.fields.tally.has_assumed_utc;
        for (name, json) in object.declared.iter().flat_map(|it| &it.labels) {
            self.fields.push_label(name, json, row);
        }
        let Misses {
            misfit,
            lacks_column,
        } = &self.fields.misses;
        let is_suspect = match self.growth {
            Growth::Fixed => false,
            Growth::Types => misfit.is_some(),
            Growth::Columns => misfit.is_some() || *lacks_column,
        };
        Ok(is_suspect.then(|| self.need(object)).flatten())
    }

    /// Returns `None` if the rules or the limits of the schema send the values to `_rest`.
    fn need(&self, object: &Object<'_>) -> Option<Need> {
        let Readings {
            schema, notation, ..
        } = &self.readings;
        let sample = Sample {
            json: object.json.to_string(),
            declared: object.declared.clone(),
        };
        let stays = schema
            .widened(&sample, notation, false)
            .is_ok_and(|widened| {
                let mut changes = widened.changes_since(schema).into_iter();
                changes.all(|it| self.growth == Growth::Types && it.earlier_type().is_none())
            });
        (!stays).then_some(Need(Cause::Values(sample)))
    }

    /// Returns whether the builder has no rows.
    pub fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    /// Returns whether the rows take about 2 MiB or more.
    pub fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES
    }

    /// Returns the rows, and leaves the builder empty. All batches of a builder have the same Arrow
    /// schema, including a batch without rows.
    pub fn finish(&mut self) -> RecordBatch {
        self.bytes = 0;
        let before = [
            column("_partition", Arc::new(self.partitions.finish()), false),
            column("_offset", Arc::new(self.offsets.finish()), false),
            column("_timestamp", Arc::new(self.timestamps.finish()), true),
            column("_key", Arc::new(self.keys.finish()), true),
            column("_headers", self.headers.finish(), false),
        ];
        let after = [
            column("_rest", Arc::new(self.rests.finish()), true),
            column("_value", Arc::new(self.values.finish()), true),
            column("_error", Arc::new(self.errors.finish()), true),
            column("_tombstone", Arc::new(self.tombstones.finish()), false),
        ];
        let columns = before.into_iter().chain(self.fields.columns.finish());
        let (fields, arrays): (Vec<_>, _) = columns.chain(after).unzip();
        StructArray::new(fields.into(), arrays, None).into()
    }
}

fn column(name: &str, array: ArrayRef, nullable: bool) -> (Field, ArrayRef) {
    (Field::new(name, array.data_type().clone(), nullable), array)
}

/// The columns of the schema, and the outcome for the last row.
#[derive(Debug)]
struct Fields {
    columns: Columns,
    notation: Notation,
    /// The JSON object for `_rest` without its closing brace, or nothing.
    rest: String,
    misses: Misses,
    tally: Tally,
}

impl Fields {
    /// Begins a row.
    fn clear(&mut self) {
        self.rest.clear();
        self.misses = Misses::default();
    }

    /// Fills a column, unless the schema lacks it or the value has a field with that name.
    fn push_label(&mut self, name: &str, json: &str, row: usize) {
        if let Some(column) = self.columns.vacant(name, row)
            && column
                .push(&mut parser(json), &self.notation, &mut self.tally)
                .is_none()
        {
            column.truncate(row);
        }
    }

    /// Distributes the fields of an object to their columns. After an error, the caller must
    /// truncate the columns.
    fn push(&mut self, object: &str, row: usize) -> JiterResult<()> {
        self.tally = Tally::default();
        let mut json = parser(object);
        let mut start = 0;
        let mut next = json.next_object()?;
        while let Some(name) = next {
            let is_complete = match self.columns.vacant(name, row) {
                None => json.next_skip().map(|()| false)?,
                Some(column) => {
                    let (before_value, cells) = (json.clone(), self.tally.cells);
                    let fits = column
                        .push(&mut json, &self.notation, &mut self.tally)
                        .is_some();
                    let is_complete = !take(&mut self.tally.has_skipped) && fits;
                    if !is_complete {
                        column.truncate(row);
                        (json, self.tally.cells) = (before_value, cells);
                        json.next_skip()?;
                    }
                    is_complete
                }
            };
            let end = json.current_index();
            if !is_complete {
                // The text begins with the brace or the comma that precedes the field.
                self.push_parts(&object[start..end].trim_start()[1..], row)?;
            }
            start = end;
            next = json.next_key()?;
        }
        json.finish()
    }

    /// Gives a column the parts of a member that fit it, and `_rest` the others.
    fn push_parts(&mut self, member: &str, row: usize) -> JiterResult<()> {
        let object = format!("{{{member}}}");
        let mut json = parser(&object);
        let name = json.next_object()?.unwrap_or_default().to_owned();
        let value = next_text(&mut json)?;
        let left = match self.columns.vacant(&name, row) {
            Some(column) => column.push_parts(
                value,
                &name,
                &self.notation,
                &mut self.tally,
                &mut self.misses,
            )?,
            None => {
                self.misses.lacks_column = true;
                Some(value.to_owned())
            }
        };
        if let Some(left) = left {
            self.rest.push(if self.rest.is_empty() { '{' } else { ',' });
            self.rest.extend([key(&name), left]);
        }
        Ok(())
    }

    /// Ends the row's object for `_rest`.
    fn rest(&mut self) -> Option<&str> {
        let has_fields = !self.rest.is_empty();
        self.rest.extend(has_fields.then_some('}'));
        has_fields.then_some(&self.rest)
    }

    fn misfit(&self) -> Option<String> {
        let path = self.misses.misfit.as_ref()?;
        Some(format!(
            "field {path:?} does not fit the type of its column and is in _rest"
        ))
    }
}

#[derive(Debug, Default)]
struct Headers {
    counts: Vec<usize>,
    keys: StringBuilder,
    values: BinaryBuilder,
}

impl Headers {
    /// Returns the memory that the headers take, in bytes.
    fn push(&mut self, headers: &[RecordHeader]) -> usize {
        self.counts.push(headers.len());
        let mut bytes = 0;
        for header in headers {
            // Kafka's protocol defines the key as a string, but does not check it.
            self.keys.append_value(String::from_utf8_lossy(&header.key));
            self.values.append_option(header.value.as_ref());
            bytes += CELL_BYTES + header.key.len() + header.value.as_ref().map_or(0, |v| v.len());
        }
        bytes
    }

    fn finish(&mut self) -> ArrayRef {
        let (fields, arrays): (Vec<_>, _) = [
            column("key", Arc::new(self.keys.finish()), true),
            column("value", Arc::new(self.values.finish()), true),
        ]
        .into_iter()
        .unzip();
        let headers: ArrayRef = Arc::new(StructArray::new(fields.into(), arrays, None));
        let offsets = OffsetBuffer::from_lengths(self.counts.drain(..));
        let item = list_item(headers.data_type().clone());
        Arc::new(ListArray::new(item, offsets, headers, None))
    }
}

//! Builds Arrow arrays from JSON values.
//!
//! Arrow's own JSON reader fails a whole batch for one bad record, and its builders cannot take a
//! value back. These columns can be truncated, so a bad value affects only its row.

use std::{collections::HashMap, mem::take, sync::Arc};

use arrow_array::{
    ArrayRef, BinaryArray, BooleanArray, Date32Array, Decimal128Array, Float64Array, Int64Array,
    ListArray, StringArray, StructArray, TimestampMicrosecondArray,
};
use arrow_buffer::{Buffer, NullBufferBuilder, OffsetBuffer};
use arrow_schema::{DataType, Field};
use base64::{Engine, prelude::BASE64_STANDARD};
use jiter::{Jiter, JiterResult, Peek};
use quipu_decode::time::{self, Time};

use crate::{
    names::{column_names, path_of},
    notation::Notation,
    object::{key, next_text, parser},
    scalar,
    schema::{Fields, Scalar, Type},
};

/// The most values that the arrays of one record can add. An empty object takes two bytes in a
/// record, but a value in each of its columns.
const MAX_CELLS: usize = 4 << 20;

/// The effects of the values of one record.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// The number of values that arrays have added.
    pub(crate) cells: usize,
    /// Whether a part of a value was skipped: nanoseconds, a nested field without a column, or the
    /// second meaning of a time.
    pub(crate) has_skipped: bool,
    /// Whether a time without a zone was taken for UTC.
    pub(crate) has_assumed_utc: bool,
}

/// What the columns have not taken of one record.
#[derive(Debug, Default)]
pub(crate) struct Misses {
    /// The path of the first value that does not fit its column.
    pub(crate) misfit: Option<String>,
    pub(crate) lacks_column: bool,
}

impl Tally {
    /// Notes the doubts about a time, and returns its microseconds.
    fn accept(&mut self, time: Time) -> i64 {
        self.has_skipped |= !time.is_certain;
        self.has_assumed_utc |= time.assumes_utc;
        time.micros
    }
}

#[derive(Debug)]
pub(crate) struct Column {
    valid: NullBufferBuilder,
    values: Values,
}

#[derive(Debug)]
enum Values {
    Null,
    Boolean(Vec<bool>),
    Integer(Vec<i64>),
    Float(Vec<f64>),
    Timestamp(Vec<i64>),
    Date(Vec<i32>),
    Decimal {
        units: Vec<i128>,
        precision: u8,
        scale: u8,
    },
    String(Slices),
    Bytes(Slices),
    Json(Slices),
    List {
        ends: Ends,
        items: Box<Column>,
        width: usize,
    },
    Struct(Columns),
}

impl Values {
    fn reads_text(&self) -> bool {
        matches!(
            self,
            Self::Boolean(_)
                | Self::Integer(_)
                | Self::Float(_)
                | Self::Timestamp(_)
                | Self::Date(_)
        )
    }
}

impl Column {
    pub(crate) fn new(column_type: &Type) -> Self {
        let values = match *column_type {
            Type::Scalar(Scalar::Null) => Values::Null,
            Type::Scalar(Scalar::Boolean) => Values::Boolean(Vec::new()),
            Type::Scalar(Scalar::Integer) => Values::Integer(Vec::new()),
            Type::Scalar(Scalar::Float) => Values::Float(Vec::new()),
            Type::Scalar(Scalar::Timestamp) => Values::Timestamp(Vec::new()),
            Type::Scalar(Scalar::Date) => Values::Date(Vec::new()),
            Type::Scalar(Scalar::Decimal { precision, scale }) => Values::Decimal {
                units: Vec::new(),
                precision,
                scale,
            },
            Type::Scalar(Scalar::String) => Values::String(Slices::default()),
            Type::Scalar(Scalar::Bytes) => Values::Bytes(Slices::default()),
            Type::Scalar(Scalar::Json) => Values::Json(Slices::default()),
            Type::List(ref item) => Values::List {
                ends: Ends::default(),
                items: Box::new(Self::new(item)),
                width: item.width(),
            },
            Type::Struct(ref fields) => Values::Struct(Columns::new(fields, false)),
        };
        let valid = NullBufferBuilder::new(0);
        Self { valid, values }
    }

    /// Appends the next JSON value. Returns `None` if the value is malformed or does not fit. The
    /// caller must then [truncate](Self::truncate) the column and abandon the parser.
    pub(crate) fn push(
        &mut self,
        json: &mut Jiter<'_>,
        notation: &Notation,
        tally: &mut Tally,
    ) -> Option<()> {
        let peek = json.peek().ok()?;
        // A marker such as NULL is also the Base64 of some bytes.
        let is_marker =
            notation.is_null_marker(json, peek) && !matches!(self.values, Values::Bytes(_));
        if peek == Peek::Null || is_marker {
            self.push_null();
            return json.known_skip(peek).ok();
        }
        if peek == Peek::String && self.values.reads_text() {
            return self.push_text(json.known_str().ok()?, notation, tally);
        }
        match &mut self.values {
            Values::Boolean(values) => values.push(json.known_bool(peek).ok()?),
            Values::Integer(values) => values.push(scalar::whole(number(json, peek)?)?),
            Values::Float(values) => values.push(scalar::float(number(json, peek)?)?),
            Values::Timestamp(values) => {
                values.push(tally.accept(scalar::time_of_number(number(json, peek)?)?));
            }
            Values::Null | Values::Date(_) => return None,
            Values::Decimal {
                units,
                precision,
                scale,
            } => {
                let text = match peek {
                    Peek::String => json.known_str().ok()?.as_bytes(),
                    _ => number(json, peek)?,
                };
                units.push(scalar::decimal(text, *precision, *scale)?);
            }
            Values::String(values) => values.push(json.next_str().ok()?.as_bytes()),
            Values::Bytes(values) => {
                values.push(&BASE64_STANDARD.decode(json.next_str().ok()?).ok()?);
            }
            Values::Json(values) => {
                let start = json.current_index();
                json.known_skip(peek).ok()?;
                values.push(json.slice_to_current(start));
            }
            Values::List { ends, items, width } => {
                let mut next = json.next_array().ok()?;
                while next.is_some() {
                    tally.cells += *width;
                    (tally.cells <= MAX_CELLS).then_some(())?;
                    items.push(json, notation, tally)?;
                    next = json.array_step().ok()?;
                }
                ends.push(items.valid.len());
            }
            Values::Struct(columns) => {
                columns.push_object(json, self.valid.len(), notation, tally)?
            }
        }
        self.valid.append_non_null();
        Some(())
    }

    /// Appends the parts of a value that fit, and nulls for the others. Returns the JSON of the
    /// parts that the column does not hold completely. An array stays whole there, for its order.
    pub(crate) fn push_parts(
        &mut self,
        text: &str,
        path: &str,
        notation: &Notation,
        tally: &mut Tally,
        misses: &mut Misses,
    ) -> JiterResult<Option<String>> {
        let (row, mut json) = (self.valid.len(), parser(text));
        let peek = json.peek()?;
        let (fits, is_complete) = match (&mut self.values, peek) {
            (Values::Struct(columns), Peek::Object) => {
                let mut rest = Vec::new();
                let mut next = json.known_object()?;
                while let Some(name) = next.map(str::to_owned) {
                    let value = next_text(&mut json)?;
                    let left = match columns.vacant(&name, row) {
                        Some(column) => column.push_parts(
                            value,
                            &path_of(path, &name),
                            notation,
                            tally,
                            misses,
                        )?,
                        None => {
                            misses.lacks_column = true;
                            Some(value.to_owned())
                        }
                    };
                    rest.extend(left.map(|it| key(&name) + &it));
                    next = json.next_key()?;
                }
                columns.pad(row + 1);
                self.valid.append_non_null();
                return Ok((!rest.is_empty()).then(|| format!("{{{}}}", rest.join(","))));
            }
            (Values::List { ends, items, width }, Peek::Array) => {
                let (mut next, mut is_complete) = (json.known_array()?, true);
                while next.is_some() && tally.cells <= MAX_CELLS {
                    tally.cells += *width;
                    let item = next_text(&mut json)?;
                    is_complete &= items
                        .push_parts(item, path, notation, tally, misses)?
                        .is_none();
                    next = json.array_step()?;
                }
                ends.push(items.valid.len());
                self.valid.append_non_null();
                (next.is_none(), is_complete)
            }
            _ => (
                self.push(&mut json, notation, tally).is_some(),
                !take(&mut tally.has_skipped),
            ),
        };
        if !fits {
            self.truncate(row);
            self.push_null();
            misses.misfit.get_or_insert_with(|| path.to_owned());
        }
        Ok((!fits || !is_complete).then(|| text.to_owned()))
    }

    /// Returns whether a value fits this column, which must be empty.
    pub(crate) fn takes(&mut self, json: &str, notation: &Notation) -> bool {
        let pushed = self.push(&mut parser(json), notation, &mut Tally::default());
        self.truncate(0);
        pushed.is_some()
    }

    /// Appends the value in a cell of a CSV row, or in a field of a stream's entry.
    fn push_text(&mut self, text: &str, notation: &Notation, tally: &mut Tally) -> Option<()> {
        match &mut self.values {
            _ if text.is_empty() => {
                self.push_null();
                return Some(());
            }
            Values::Boolean(values) => values.push(scalar::boolean(text)?),
            Values::Integer(values) => values.push(scalar::integer(scalar::number_in(text)?)?),
            Values::Float(values) => values.push(scalar::float_in(text)?),
            Values::Timestamp(values) => {
                values.push(tally.accept(scalar::timestamp(text, notation.time_zone.as_ref())?));
            }
            Values::Date(values) => values.push(time::date(text)?),
            _ => return None,
        }
        self.valid.append_non_null();
        Some(())
    }

    pub(crate) fn push_null(&mut self) {
        self.valid.append_null();
        match &mut self.values {
            Values::Null => {}
            Values::Boolean(values) => values.push(false),
            Values::Integer(values) | Values::Timestamp(values) => values.push(0),
            Values::Float(values) => values.push(0.0),
            Values::Date(values) => values.push(0),
            Values::Decimal { units, .. } => units.push(0),
            Values::String(values) | Values::Bytes(values) | Values::Json(values) => {
                values.push(&[]);
            }
            Values::List { ends, items, .. } => ends.push(items.valid.len()),
            Values::Struct(columns) => columns.pad(self.valid.len()),
        }
    }

    pub(crate) fn truncate(&mut self, rows: usize) {
        self.valid.truncate(rows);
        match &mut self.values {
            Values::Null => {}
            Values::Boolean(values) => values.truncate(rows),
            Values::Integer(values) | Values::Timestamp(values) => values.truncate(rows),
            Values::Float(values) => values.truncate(rows),
            Values::Date(values) => values.truncate(rows),
            Values::Decimal { units, .. } => units.truncate(rows),
            Values::String(values) | Values::Bytes(values) | Values::Json(values) => {
                values.bytes.truncate(values.ends.truncate(rows));
            }
            Values::List { ends, items, .. } => items.truncate(ends.truncate(rows)),
            Values::Struct(columns) => columns.truncate(rows),
        }
    }

    /// Returns the values and leaves the column empty.
    pub(crate) fn finish(&mut self) -> ArrayRef {
        let (rows, nulls) = (self.valid.len(), self.valid.finish());
        match &mut self.values {
            Values::Null => Arc::new(StringArray::new_null(rows)),
            Values::Boolean(values) => Arc::new(BooleanArray::new(take(values).into(), nulls)),
            Values::Integer(values) => Arc::new(Int64Array::new(take(values).into(), nulls)),
            Values::Float(values) => Arc::new(Float64Array::new(take(values).into(), nulls)),
            Values::Timestamp(values) => Arc::new(
                TimestampMicrosecondArray::new(take(values).into(), nulls).with_timezone("UTC"),
            ),
            Values::Date(values) => Arc::new(Date32Array::new(take(values).into(), nulls)),
            Values::Decimal {
                units,
                precision,
                scale,
            } => Arc::new(
                Decimal128Array::new(take(units).into(), nulls)
                    .with_data_type(DataType::Decimal128(*precision, scale.cast_signed())),
            ),
            Values::String(values) | Values::Json(values) => {
                let (offsets, bytes) = values.finish();
                Arc::new(StringArray::new(offsets, bytes, nulls))
            }
            Values::Bytes(values) => {
                let (offsets, bytes) = values.finish();
                Arc::new(BinaryArray::new(offsets, bytes, nulls))
            }
            Values::List { ends, items, .. } => {
                let items = items.finish();
                let field = list_item(items.data_type().clone());
                Arc::new(ListArray::new(field, ends.finish(), items, nulls))
            }
            Values::Struct(columns) => {
                let (fields, arrays): (Vec<_>, _) = columns.finish().unzip();
                Arc::new(StructArray::new(fields.into(), arrays, nulls))
            }
        }
    }
}

/// The Parquet format calls the items of a list `element`.
pub(crate) fn list_item(data_type: DataType) -> Arc<Field> {
    Arc::new(Field::new("element", data_type, true))
}

fn number<'a>(json: &'a mut Jiter<'_>, peek: Peek) -> Option<&'a [u8]> {
    json.known_number_bytes(peek).ok()
}

/// The columns for the fields of an object.
#[derive(Debug)]
pub(crate) struct Columns {
    columns: Vec<(String, Column)>,
    /// The names of the columns, which can differ from those of their fields.
    names: Vec<String>,
    positions: HashMap<String, usize>,
    /// The position after the last field that was found. Producers rarely change their order.
    next: usize,
}

impl Columns {
    pub(crate) fn new(fields: &Fields, is_table: bool) -> Self {
        let names = fields.iter().map(|(name, _)| name.clone());
        let columns = fields.iter().map(|(_, field)| Column::new(field));
        Self {
            columns: names.clone().zip(columns).collect(),
            positions: names.zip(0..).collect(),
            names: column_names(fields, is_table),
            next: 0,
        }
    }

    /// Returns the column of a field, unless the column has a value for this row.
    pub(crate) fn vacant(&mut self, name: &str, row: usize) -> Option<&mut Column> {
        let position = match self.columns.get(self.next) {
            Some((expected, _)) if expected == name => self.next,
            _ => *self.positions.get(name)?,
        };
        let is_last = position + 1 == self.columns.len();
        self.next = if is_last { 0 } else { position + 1 };
        let column = &mut self.columns[position].1;
        (column.valid.len() == row).then_some(column)
    }

    fn push_object(
        &mut self,
        json: &mut Jiter<'_>,
        row: usize,
        notation: &Notation,
        tally: &mut Tally,
    ) -> Option<()> {
        let mut key = json.next_object().ok()?;
        while let Some(name) = key {
            match self.vacant(name, row) {
                Some(column) => column.push(json, notation, tally)?,
                None => {
                    tally.has_skipped = true;
                    json.next_skip().ok()?;
                }
            }
            key = json.next_key().ok()?;
        }
        self.pad(row + 1);
        Some(())
    }

    /// Appends a null to each column that lacks the last of these rows.
    pub(crate) fn pad(&mut self, rows: usize) {
        for (_, column) in &mut self.columns {
            if column.valid.len() < rows {
                column.push_null();
            }
        }
    }

    pub(crate) fn truncate(&mut self, rows: usize) {
        for (_, column) in &mut self.columns {
            column.truncate(rows);
        }
    }

    pub(crate) fn finish(&mut self) -> impl Iterator<Item = (Field, ArrayRef)> {
        self.columns
            .iter_mut()
            .zip(&self.names)
            .map(|((_, column), name)| {
                let array = column.finish();
                (Field::new(name, array.data_type().clone(), true), array)
            })
    }
}

/// Strings or byte strings, one after the other.
#[derive(Debug, Default)]
struct Slices {
    ends: Ends,
    bytes: Vec<u8>,
}

impl Slices {
    fn push(&mut self, value: &[u8]) {
        self.bytes.extend_from_slice(value);
        self.ends.push(self.bytes.len());
    }

    fn finish(&mut self) -> (OffsetBuffer<i32>, Buffer) {
        (self.ends.finish(), take(&mut self.bytes).into())
    }
}

/// A zero, followed by the position at which each row ends. The limits of a batch and of a record
/// keep the positions far below 2³¹.
#[derive(Debug)]
struct Ends(Vec<i32>);

impl Default for Ends {
    fn default() -> Self {
        Self(vec![0])
    }
}

impl Ends {
    fn push(&mut self, end: usize) {
        self.0.push(end as i32);
    }

    /// Returns the end of the last row that remains.
    fn truncate(&mut self, rows: usize) -> usize {
        self.0.truncate(rows + 1);
        self.0.last().map_or(0, |end| *end as usize)
    }

    fn finish(&mut self) -> OffsetBuffer<i32> {
        OffsetBuffer::new(take(self).0.into())
    }
}

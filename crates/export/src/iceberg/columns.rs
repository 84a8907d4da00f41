//! The columns of the rows as the fields of an Iceberg schema.
//!
//! Readers find a column by its id. A catalog can assign its own ids, so they always come from the
//! loaded table.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use arrow_array::{
    Array, ArrayRef, ListArray, RecordBatch, StructArray,
    cast::AsArray,
    types::{TimestampMicrosecondType, TimestampMillisecondType},
};
use arrow_schema::{DataType, Field, Fields, TimeUnit};
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The name of `_partition`, which Iceberg reserves.
pub(super) const PARTITION: &str = "_topic_partition";
/// A field with one of these names gets another underscore at its end.
const RESERVED_NAMES: [&str; 10] = [
    PARTITION,
    "_change_ordinal",
    "_change_type",
    "_commit_snapshot_id",
    "_deleted",
    "_file",
    "_last_updated_sequence_number",
    "_pos",
    "_row_id",
    "_spec_id",
];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Schema {
    #[serde(rename = "type")]
    kind: StructTag,
    #[serde(default)]
    pub(super) schema_id: i32,
    fields: Vec<Member>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum StructTag {
    #[default]
    Struct,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Member {
    id: i32,
    name: String,
    required: bool,
    #[serde(rename = "type")]
    kind: Type,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(
    tag = "type",
    rename_all = "lowercase",
    rename_all_fields = "kebab-case"
)]
enum Type {
    Struct {
        fields: Vec<Member>,
    },
    List {
        element_id: i32,
        element: Box<Type>,
        element_required: bool,
    },
    /// The name of a primitive type, or a map that the table's owner has added.
    #[serde(untagged)]
    Other(Value),
}

/// A schema that has all columns of the rows.
#[derive(Debug)]
pub(super) struct Columns {
    pub(super) schema: Schema,
    pub(super) last_id: i32,
    /// The columns of the data files, in the order of those of the rows.
    pub(super) fields: Fields,
}

impl Columns {
    /// Adds the columns that `schema` lacks, with ids after `last_id`.
    pub(super) fn fit(schema: &Schema, mut last_id: i32, rows: &Fields) -> Result<Self> {
        let renamed = rows
            .iter()
            .map(|it| (**it).clone().with_name(name_in_table(it.name())));
        let mut schema = schema.clone();
        let fields = fit_members(&mut schema.fields, &renamed.collect(), &mut last_id)?;
        Ok(Self {
            schema,
            last_id,
            fields,
        })
    }
}

fn name_in_table(name: &str) -> String {
    let is_reserved = |it: &&str| it.eq_ignore_ascii_case(name.trim_end_matches('_'));
    match name {
        "_partition" => PARTITION.to_owned(),
        _ if RESERVED_NAMES.iter().any(is_reserved) => format!("{name}_"),
        _ => name.to_owned(),
    }
}

fn fit_members(members: &mut Vec<Member>, fields: &Fields, last_id: &mut i32) -> Result<Fields> {
    if let Some(member) = members.iter().find(|it| it.required) {
        bail!(
            "its column {:?} is required, but any column of a record can be null: make it optional",
            member.name
        );
    }
    let mut fitted = Vec::new();
    for field in fields {
        let name = field.name();
        let at = members
            .iter()
            .position(|it| it.name.eq_ignore_ascii_case(name));
        let at = at.unwrap_or_else(|| {
            *last_id += 1;
            members.push(Member {
                id: *last_id,
                name: name.clone(),
                required: false,
                kind: empty_type(field.data_type(), last_id),
                other: Map::new(),
            });
            members.len() - 1
        });
        let Member { id, kind, .. } = &mut members[at];
        fitted.push(fit_field(*id, kind, field, last_id)?);
    }
    Ok(fitted.into())
}

fn fit_field(id: i32, kind: &mut Type, field: &Field, last_id: &mut i32) -> Result<Field> {
    let data_type = match (kind, field.data_type()) {
        (Type::Struct { fields: members }, DataType::Struct(fields)) => {
            DataType::Struct(fit_members(members, fields, last_id)?)
        }
        (
            Type::List {
                element_id,
                element,
                element_required: false,
            },
            DataType::List(item),
        ) => DataType::List(fit_field(*element_id, element, item, last_id)?.into()),
        (kind, data_type) => {
            let wanted = primitive(data_type);
            ensure!(
                matches!(kind, Type::Other(Value::String(it)) if it.replace(' ', "") == wanted.replace(' ', "")),
                "its column {:?} does not have the type {wanted}: rename that column, and the export adds a new one",
                field.name()
            );
            match data_type {
                DataType::Timestamp(_, zone) => {
                    DataType::Timestamp(TimeUnit::Microsecond, zone.clone())
                }
                other => other.clone(),
            }
        }
    };
    let metadata = [(PARQUET_FIELD_ID_META_KEY.to_owned(), id.to_string())];
    Ok(Field::new(field.name(), data_type, true)
        .with_metadata(std::collections::HashMap::from(metadata)))
}

/// Returns a type whose structs have no members yet.
fn empty_type(data_type: &DataType, last_id: &mut i32) -> Type {
    match data_type {
        DataType::Struct(_) => Type::Struct { fields: Vec::new() },
        DataType::List(item) => {
            *last_id += 1;
            Type::List {
                element_id: *last_id,
                element: Box::new(empty_type(item.data_type(), last_id)),
                element_required: false,
            }
        }
        other => Type::Other(primitive(other).into()),
    }
}

fn primitive(data_type: &DataType) -> String {
    String::from(match data_type {
        DataType::Boolean => "boolean",
        DataType::Int32 => "int",
        DataType::Int64 => "long",
        DataType::Float64 => "double",
        DataType::Date32 => "date",
        DataType::Timestamp(..) => "timestamptz",
        DataType::Utf8 => "string",
        DataType::Binary => "binary",
        DataType::Decimal128(precision, scale) => return format!("decimal({precision}, {scale})"),
        DataType::List(_) => "list",
        _ => "struct",
    })
}

/// Gives rows the names, the ids and the microseconds of [`Columns::fields`].
pub(super) fn conform(rows: &RecordBatch, fields: &Fields) -> Result<RecordBatch> {
    Ok(conform_struct(&rows.clone().into(), fields)?.into())
}

fn conform_struct(array: &StructArray, fields: &Fields) -> Result<StructArray> {
    let columns = array.columns().iter().zip(fields);
    let columns = columns.map(|(column, field)| conform_array(column, field.data_type()));
    let (columns, nulls) = (columns.collect::<Result<_>>()?, array.nulls().cloned());
    Ok(StructArray::try_new(fields.clone(), columns, nulls)?)
}

fn conform_array(array: &ArrayRef, wanted: &DataType) -> Result<ArrayRef> {
    Ok(match (array.data_type(), wanted) {
        (DataType::Struct(_), DataType::Struct(fields)) => {
            Arc::new(conform_struct(array.as_struct(), fields)?)
        }
        (DataType::List(_), DataType::List(item)) => {
            let (_, offsets, items, nulls) = array.as_list::<i32>().clone().into_parts();
            let items = conform_array(&items, item.data_type())?;
            Arc::new(ListArray::try_new(Arc::clone(item), offsets, items, nulls)?)
        }
        (DataType::Timestamp(TimeUnit::Millisecond, zone), _) => {
            let millis = array.as_primitive::<TimestampMillisecondType>();
            // A producer can set a timestamp that no microseconds hold.
            let micros = millis.unary_opt::<_, TimestampMicrosecondType>(|it| it.checked_mul(1000));
            Arc::new(micros.with_timezone_opt(zone.clone()))
        }
        _ => Arc::clone(array),
    })
}

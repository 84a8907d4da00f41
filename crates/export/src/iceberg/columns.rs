//! The columns of the rows as the fields of an Iceberg schema.
//!
//! Readers find a column by its id. A catalog can assign its own ids, so they always come from the
//! loaded table.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use anyhow::{Result, bail};
use arrow_array::{
    Array, ArrayRef, ListArray, RecordBatch, StructArray,
    cast::AsArray,
    types::{TimestampMicrosecondType, TimestampMillisecondType},
};
use arrow_schema::{DataType, Field, Fields, TimeUnit};
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;
use quipu_columnar::{Notation, convert};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::stored::PARTITION;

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

/// The id of the successor of each replaced column.
pub(super) type Replaced = BTreeMap<i32, i32>;

impl Schema {
    /// Returns the id of a column of the table itself.
    pub(super) fn id_of(&self, name: &str) -> Option<i32> {
        self.fields
            .iter()
            .find(|it| it.name == name)
            .map(|it| it.id)
    }
}

pub(super) fn id_of(field: &Field) -> Option<i32> {
    field
        .metadata()
        .get(PARQUET_FIELD_ID_META_KEY)?
        .parse()
        .ok()
}

impl Columns {
    /// Adds the columns that `schema` lacks, with ids after `last_id`, and promotes narrow types.
    pub(super) fn fit(schema: &Schema, last_id: i32, rows: &Fields) -> Result<Self> {
        Fitter::new(schema, last_id, Mismatch::Fails).table(schema, rows)
    }

    /// Like [`Self::fit`], but replaces the columns of other types. Also returns those whose files
    /// must be rewritten: all if they can have values, and otherwise the lists.
    pub(super) fn replace(&self, rows: &Fields, has_values: bool) -> Result<(Self, Replaced)> {
        let mut fitter = Fitter::new(
            &self.schema,
            self.last_id,
            Mismatch::Replaces { has_values },
        );
        Ok((fitter.table(&self.schema, rows)?, fitter.replaced))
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

/// What happens to a column whose type does not hold that of its field.
#[derive(Clone, Copy)]
enum Mismatch {
    Fails,
    Replaces { has_values: bool },
}

struct Fitter {
    last_id: i32,
    mismatch: Mismatch,
    replaced: Replaced,
    /// The full names of all columns. `a.b` must not be both a name and a member of `a`.
    paths: HashSet<String>,
}

fn collect_paths(members: &[Member], parent: &str, paths: &mut HashSet<String>) {
    for member in members {
        let (mut path, mut kind) = (
            format!("{parent}{}", member.name.to_lowercase()),
            &member.kind,
        );
        while let Type::List { element, .. } = kind {
            paths.insert(path.clone());
            (path, kind) = (path + ".element", element);
        }
        if let Type::Struct { fields } = kind {
            collect_paths(fields, &format!("{path}."), paths);
        }
        paths.insert(path);
    }
}

/// The documentation of a column that could not get the name of its field.
fn note_for(name: &str) -> Value {
    format!("The field {name}").into()
}

impl Fitter {
    fn new(schema: &Schema, last_id: i32, mismatch: Mismatch) -> Self {
        let mut paths = HashSet::new();
        collect_paths(&schema.fields, "", &mut paths);
        Self {
            last_id,
            mismatch,
            replaced: Replaced::new(),
            paths,
        }
    }

    fn table(&mut self, schema: &Schema, rows: &Fields) -> Result<Columns> {
        let renamed = rows
            .iter()
            .map(|it| (**it).clone().with_name(name_in_table(it.name())));
        let mut schema = schema.clone();
        let fields = self.members(&mut schema.fields, &renamed.collect(), "")?;
        Ok(Columns {
            schema,
            last_id: self.last_id,
            fields,
        })
    }

    fn members(
        &mut self,
        members: &mut Vec<Member>,
        fields: &Fields,
        parent: &str,
    ) -> Result<Fields> {
        if let Some(member) = members.iter().find(|it| it.required) {
            bail!(
                "its column {:?} is required, but any column of a record can be null: make it optional",
                member.name
            );
        }
        let mut fitted = Vec::new();
        for field in fields {
            let (note, name) = (note_for(field.name()), field.name());
            let is_own = |it: &Member| match it.other.get("doc") {
                Some(doc) if *doc == note && it.name.starts_with(&format!("{name}__")) => true,
                Some(doc)
                    if it
                        .name
                        .rsplit_once("__")
                        .is_some_and(|it| *doc == note_for(it.0)) =>
                {
                    false
                }
                _ => it.name.eq_ignore_ascii_case(name),
            };
            let at = members.iter().position(is_own).unwrap_or_else(|| {
                members.push(self.new_member(field, parent));
                members.len() - 1
            });
            let member = &mut members[at];
            if let Mismatch::Replaces { has_values } = self.mismatch
                && !promote(&mut member.kind, field.data_type())
            {
                self.last_id += 1;
                if has_values || matches!(member.kind, Type::List { .. }) {
                    self.replaced.insert(member.id, self.last_id);
                }
                (member.id, member.kind) = (
                    self.last_id,
                    empty_type(field.data_type(), &mut self.last_id),
                );
            }
            let path = format!("{parent}{}", member.name.to_lowercase());
            fitted.push(
                self.field(member.id, &mut member.kind, field, &path)?
                    .with_name(&member.name),
            );
        }
        Ok(fitted.into())
    }

    fn new_member(&mut self, field: &Field, parent: &str) -> Member {
        self.last_id += 1;
        let mut member = Member {
            id: self.last_id,
            name: field.name().clone(),
            required: false,
            kind: empty_type(field.data_type(), &mut self.last_id),
            other: Map::new(),
        };
        for number in 2.. {
            let mut paths = HashSet::new();
            collect_paths(std::slice::from_ref(&member), parent, &mut paths);
            if self.paths.is_disjoint(&paths) {
                self.paths.extend(paths);
                break;
            }
            member.name = format!("{}__{number}", field.name());
            member
                .other
                .insert("doc".to_owned(), note_for(field.name()));
        }
        member
    }

    fn field(&mut self, id: i32, kind: &mut Type, field: &Field, path: &str) -> Result<Field> {
        let holds = promote(kind, field.data_type());
        let data_type = match (kind, field.data_type()) {
            (Type::Struct { fields: members }, DataType::Struct(fields)) => {
                DataType::Struct(self.members(members, fields, &format!("{path}."))?)
            }
            (
                Type::List {
                    element_id,
                    element,
                    ..
                },
                DataType::List(item),
            ) if holds => DataType::List(
                self.field(*element_id, element, item, &format!("{path}.element"))?
                    .into(),
            ),
            (_, DataType::Timestamp(_, zone)) if holds => {
                DataType::Timestamp(TimeUnit::Microsecond, zone.clone())
            }
            (Type::Other(Value::String(name)), own) if holds => {
                number_type(name).unwrap_or_else(|| own.clone())
            }
            (_, own) => bail!(
                "its column {path:?} does not hold the type {}: rename that column, and the export adds a new one",
                primitive(own)
            ),
        };
        let metadata = HashMap::from([(PARQUET_FIELD_ID_META_KEY.to_owned(), id.to_string())]);
        Ok(Field::new(field.name(), data_type, true).with_metadata(metadata))
    }
}

/// Returns whether a column holds a type, after a promotion that Iceberg allows if it needs one.
/// The members of a struct do not count.
fn promote(kind: &mut Type, wanted: &DataType) -> bool {
    match (kind, wanted) {
        (Type::Struct { .. }, DataType::Struct(_)) => true,
        (
            Type::List {
                element,
                element_required: false,
                ..
            },
            DataType::List(item),
        ) => promote(element, item.data_type()),
        (Type::Other(Value::String(name)), _) => match (number_type(name), wanted) {
            (Some(DataType::Int64), DataType::Int32) => true,
            (Some(DataType::Decimal128(digits, scale)), DataType::Decimal128(needed, same))
                if scale == *same && digits >= *needed =>
            {
                true
            }
            (Some(DataType::Decimal128(_, scale)), DataType::Decimal128(_, other))
                if scale != *other =>
            {
                false
            }
            (Some(DataType::Int32), DataType::Int64)
            | (Some(DataType::Float32), DataType::Float64)
            | (Some(DataType::Decimal128(..)), DataType::Decimal128(..)) => {
                *name = primitive(wanted);
                true
            }
            _ => *name == primitive(wanted),
        },
        _ => false,
    }
}

/// Returns the type of a column that a promotion can change.
fn number_type(name: &str) -> Option<DataType> {
    Some(match name {
        "int" => DataType::Int32,
        "long" => DataType::Int64,
        "float" => DataType::Float32,
        _ => {
            let (precision, scale) = name
                .strip_prefix("decimal(")?
                .strip_suffix(')')?
                .split_once(',')?;
            DataType::Decimal128(precision.trim().parse().ok()?, scale.trim().parse().ok()?)
        }
    })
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
        _ => convert(array, wanted, &Notation::default())?,
    })
}

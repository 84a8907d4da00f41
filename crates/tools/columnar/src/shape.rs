//! The type that a field has had in the records so far.

use std::collections::HashMap;

use quipu_decode::{
    SchemaId,
    outline::{Outline, Record},
};

use crate::{
    lineage::Lineage,
    schema::{Fields, MAX_COLUMNS, Scalar, Type},
};

/// Objects and arrays below this depth stay JSON text.
pub(crate) const MAX_DEPTH: usize = 8;
/// A sampled object with more fields than this is probably a map with data in its keys.
const MAX_NESTED_FIELDS: usize = 100;

#[derive(Debug, Default)]
pub(crate) enum Shape {
    /// The field was always null.
    #[default]
    Unknown,
    /// The field was always null, at least once as a null marker.
    Marked,
    Scalar(Scalar),
    /// No type holds all scalars of the field. This one holds a part of them, and is that of the
    /// numbers if there are any.
    Mixed(Scalar),
    /// The field was always text. All texts that were not empty had values of this type.
    Text(Option<Scalar>),
    List(Box<Shape>),
    Object(Members),
}

impl Shape {
    /// Records a null marker, which fits every type.
    pub(crate) fn add_null_marker(&mut self) {
        if matches!(self, Self::Unknown) {
            *self = Self::Marked;
        }
    }

    /// Records that the field has this type. Beside arrays or objects, it becomes JSON text.
    pub(crate) fn add_scalar(&mut self, scalar: Scalar) {
        *self = match *self {
            Self::Unknown | Self::Marked | Self::Text(None) => Self::Scalar(scalar),
            Self::List(_) | Self::Object(_) | Self::Scalar(Scalar::Json) => {
                Self::Scalar(Scalar::Json)
            }
            _ if scalar == Scalar::Json => Self::Scalar(scalar),
            Self::Scalar(known) | Self::Text(Some(known)) | Self::Mixed(known) => {
                match known.wider(scalar) {
                    Some(wider) if matches!(self, Self::Mixed(_)) => Self::Mixed(wider),
                    Some(wider) => Self::Scalar(wider),
                    None if scalar.is_number() || known == Scalar::String => Self::Mixed(scalar),
                    None => Self::Mixed(known),
                }
            }
        };
    }

    /// Records that the field is a text with a value of this type. Contradictions stay text.
    pub(crate) fn add_text(&mut self, scalar: Option<Scalar>) {
        use Scalar::{Date, Float, Integer, Timestamp};
        *self = Self::Text(match (&*self, scalar) {
            (Self::Unknown | Self::Marked | Self::Text(None), _) => scalar,
            (Self::Text(known), _) if scalar.is_none() || *known == scalar => *known,
            (Self::Text(Some(Integer | Float)), Some(Integer | Float)) => Some(Float),
            (Self::Text(Some(Date | Timestamp)), Some(Date | Timestamp)) => Some(Timestamp),
            (Self::Text(_), _) => Some(Scalar::String),
            (Self::Scalar(known), None) if known.is_number() => return,
            _ => return self.add_scalar(scalar.unwrap_or(Scalar::String)),
        });
    }

    /// Records that the field is an array. Returns the shape of its items, unless the field has
    /// become JSON text.
    pub(crate) fn add_list(&mut self, depth: usize) -> Option<&mut Self> {
        match self {
            Self::Unknown | Self::Marked if depth < MAX_DEPTH => *self = Self::List(Box::default()),
            Self::List(_) => {}
            _ => *self = Self::Scalar(Scalar::Json),
        }
        match self {
            Self::List(item) => Some(item),
            _ => None,
        }
    }

    /// Records that the field is an object. Returns its members, unless the field has become JSON
    /// text.
    pub(crate) fn add_object(&mut self, depth: usize) -> Option<&mut Members> {
        match self {
            Self::Unknown | Self::Marked if depth < MAX_DEPTH => {
                *self = Self::Object(Members::default())
            }
            Self::Object(_) => {}
            _ => *self = Self::Scalar(Scalar::Json),
        }
        match self {
            Self::Object(members) => Some(members),
            _ => None,
        }
    }

    /// Records the types that a schema declares.
    pub(crate) fn describe(&mut self, outline: &Outline, version: Version<'_>, depth: usize) {
        // The writer of a union means its different types.
        let scalars = outline.branches().filter(|it| !matches!(it, Outline::Any));
        let common = scalars
            .map(Scalar::of)
            .reduce(|one, other| one.common(other).unwrap_or(Scalar::Json));
        for branch in outline.branches() {
            match branch {
                Outline::Any => {}
                // The user has asked for the types within texts.
                Outline::Text if matches!(self, Self::Text(_)) => {}
                Outline::List(item) => {
                    if let Some(shape) = self.add_list(depth) {
                        shape.describe(item, version, depth + 1);
                    }
                }
                Outline::Record(record) => {
                    if let Some(members) = self.add_object(depth) {
                        members.describe(record, version, depth + 1);
                    }
                }
                _ => self.add_scalar(common.unwrap_or(Scalar::Json)),
            }
        }
    }

    pub(crate) fn into_type(self) -> Type {
        let json = Type::Scalar(Scalar::Json);
        match self {
            Self::Unknown => Type::Scalar(Scalar::Null),
            Self::Marked => Type::Scalar(Scalar::String),
            Self::Scalar(scalar) | Self::Mixed(scalar) => Type::Scalar(scalar),
            Self::Text(scalar) => Type::Scalar(scalar.unwrap_or(Scalar::String)),
            // Such an array is a tuple.
            Self::List(item) if matches!(*item, Self::Mixed(_)) => Type::List(Box::new(json)),
            Self::List(item) => Type::List(Box::new(item.into_type())),
            Self::Object(members)
                if !members.is_declared && members.shapes.len() > MAX_NESTED_FIELDS =>
            {
                json
            }
            Self::Object(members) => match members.into_fields() {
                fields if fields.is_empty() => json,
                fields => Type::Struct(fields),
            },
        }
    }
}

/// A writer's schema among the other versions.
#[derive(Clone, Copy)]
pub(crate) struct Version<'a> {
    pub(crate) lineage: &'a Lineage,
    pub(crate) id: Option<SchemaId>,
}

/// The fields of an object, in the order in which they first appeared.
#[derive(Debug, Default)]
pub(crate) struct Members {
    shapes: Vec<(String, Shape)>,
    positions: HashMap<String, usize>,
    is_declared: bool,
}

impl Members {
    /// Returns the shape of a field, or `None` if the object has too many fields to add it.
    pub(crate) fn entry(&mut self, name: &str) -> Option<&mut Shape> {
        let position = match self.positions.get(name) {
            Some(position) => *position,
            None if self.shapes.len() == MAX_COLUMNS => return None,
            None => {
                self.positions.insert(name.to_owned(), self.shapes.len());
                self.shapes.push((name.to_owned(), Shape::Unknown));
                self.shapes.len() - 1
            }
        };
        Some(&mut self.shapes[position].1)
    }

    /// Records the fields that a schema declares, each under its newest name.
    pub(crate) fn describe(&mut self, record: &Record, version: Version<'_>, depth: usize) {
        self.is_declared = true;
        for field in &record.fields {
            let name = version
                .lineage
                .column(record, field, version.id, &self.shapes);
            if let Some(shape) = self.entry(&name) {
                shape.describe(&field.outline, version, depth);
            }
        }
    }

    /// Returns the columns of a table for objects with these members. Fields that would exceed
    /// [`MAX_COLUMNS`] get no column.
    pub(crate) fn into_columns(self) -> Fields {
        let mut fields = self.into_fields();
        let mut free = MAX_COLUMNS;
        fields.retain(|(_, field)| {
            let left = free.checked_sub(field.width());
            free = left.unwrap_or(free);
            left.is_some()
        });
        fields
    }

    fn into_fields(self) -> Fields {
        self.shapes
            .into_iter()
            .map(|(name, shape)| (name, shape.into_type()))
            .collect()
    }
}

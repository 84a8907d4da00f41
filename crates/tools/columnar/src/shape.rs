//! The type that a field has had in the records so far.

use std::collections::HashMap;

use quipu_decode::outline::{Outline, Record};

use crate::{
    lineage::Lineage,
    schema::{Fields, MAX_COLUMNS, Names, Scalar, Type},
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

    /// Records that the field has this type. Types that contradict each other become JSON text.
    pub(crate) fn add_scalar(&mut self, scalar: Scalar) {
        *self = Self::Scalar(match (&*self, scalar) {
            (Self::Unknown | Self::Marked, _) => scalar,
            (Self::Scalar(known), _) => known.common(scalar).unwrap_or(Scalar::Json),
            _ => Scalar::Json,
        });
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
            _ => return self.add_scalar(Scalar::String),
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
    pub(crate) fn describe(&mut self, outline: &Outline, lineage: &Lineage, depth: usize) {
        for branch in outline.branches() {
            match branch {
                Outline::Any => {}
                // The user has asked for the types within texts.
                Outline::Text if matches!(self, Self::Text(_)) => {}
                Outline::List(item) => {
                    if let Some(shape) = self.add_list(depth) {
                        shape.describe(item, lineage, depth + 1);
                    }
                }
                Outline::Record(record) => {
                    if let Some(members) = self.add_object(depth) {
                        members.describe(record, lineage, depth + 1);
                    }
                }
                scalar => self.add_scalar(Scalar::of(scalar)),
            }
        }
    }

    pub(crate) fn into_type(self) -> Type {
        let json = Type::Scalar(Scalar::Json);
        match self {
            Self::Unknown => json,
            Self::Marked => Type::Scalar(Scalar::String),
            Self::Scalar(scalar) => Type::Scalar(scalar),
            Self::Text(scalar) => Type::Scalar(scalar.unwrap_or(Scalar::String)),
            Self::List(item) => Type::List(Box::new(item.into_type())),
            Self::Object(members)
                if !members.is_declared && members.shapes.len() > MAX_NESTED_FIELDS =>
            {
                json
            }
            Self::Object(members) => match members.into_fields(Names::default()) {
                fields if fields.is_empty() => json,
                fields => Type::Struct(fields),
            },
        }
    }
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
    pub(crate) fn describe(&mut self, record: &Record, lineage: &Lineage, depth: usize) {
        self.is_declared = true;
        for field in &record.fields {
            if let Some(shape) = self.entry(lineage.first_name(record, field)) {
                shape.describe(&field.outline, lineage, depth);
            }
        }
    }

    /// Returns the columns of a table for objects with these members. Fields that would exceed
    /// [`MAX_COLUMNS`] get no column.
    pub(crate) fn into_columns(self) -> Fields {
        let mut fields = self.into_fields(Names::of_table());
        let mut free = MAX_COLUMNS;
        fields.retain(|(_, field)| {
            let left = free.checked_sub(field.width());
            free = left.unwrap_or(free);
            left.is_some()
        });
        fields
    }

    fn into_fields(self, mut names: Names) -> Fields {
        self.shapes
            .into_iter()
            .filter(|(name, _)| names.claim(name))
            .map(|(name, shape)| (name, shape.into_type()))
            .collect()
    }
}

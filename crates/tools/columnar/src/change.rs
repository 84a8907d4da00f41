//! The differences between a schema and an earlier one.

use std::fmt;

use crate::{
    names::{column_names, path_of},
    schema::{Fields, Scalar, Schema, Type},
};

/// A column that is new, or has another type.
#[derive(Clone, Debug)]
pub struct Change {
    /// The path of the field.
    pub field: String,
    /// The path of its column.
    pub column: String,
    from: Option<Type>,
    to: Type,
}

impl Change {
    /// Returns the earlier type, unless the column is new.
    pub fn earlier_type(&self) -> Option<String> {
        self.from.as_ref().map(Type::to_string)
    }

    /// Returns whether earlier rows can have values, which need the new type.
    pub fn converts_values(&self) -> bool {
        !matches!(self.from, None | Some(Type::Scalar(Scalar::Null)))
    }

    /// Returns whether text becomes JSON or the reverse. A file does not show which of them it has.
    pub fn is_invisible(&self) -> bool {
        let is_text = |it: &Type| matches!(it, Type::Scalar(Scalar::String | Scalar::Json));
        self.from.as_ref().is_some_and(is_text) && is_text(&self.to)
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the column {:?} to the type {}", self.column, self.to)
    }
}

impl Schema {
    /// Returns the columns that `earlier` lacks, or has with another type.
    pub fn changes_since(&self, earlier: &Self) -> Vec<Change> {
        let mut changes = Vec::new();
        compare(&self.fields, &earlier.fields, "", "", &mut changes);
        changes
    }

    /// Replaces a change from integers to floats by one to decimals, which hold all integers.
    /// Returns `false` for any other change.
    pub fn keep_digits(&mut self, change: &Change) -> bool {
        let (integer, float) = (Type::Scalar(Scalar::Integer), Type::Scalar(Scalar::Float));
        let applies = change.from == Some(integer) && change.to == float;
        let column = self.column_mut(&change.field).filter(|_| applies);
        column
            .map(|it| *it = Type::Scalar(Scalar::EXACT_NUMBER))
            .is_some()
    }

    /// Returns the type of a field, or that of its items if it is a list.
    pub(crate) fn column_mut(&mut self, path: &str) -> Option<&mut Type> {
        find(&mut self.fields, path)
    }
}

fn find<'a>(fields: &'a mut Fields, path: &str) -> Option<&'a mut Type> {
    fields.iter_mut().find_map(|(name, column)| {
        match (path.strip_prefix(name.as_str())?, column.innermost()) {
            ("", column) => Some(column),
            (rest, Type::Struct(fields)) => find(fields, rest.strip_prefix('.')?),
            _ => None,
        }
    })
}

impl Type {
    /// Returns the type within all lists.
    pub(crate) fn innermost(&mut self) -> &mut Self {
        match self {
            Self::List(item) => item.innermost(),
            other => other,
        }
    }
}

fn compare(fields: &Fields, earlier: &Fields, path: &str, parent: &str, changes: &mut Vec<Change>) {
    for ((name, to), column) in fields.iter().zip(column_names(fields, parent.is_empty())) {
        let (field, column) = (path_of(path, name), path_of(parent, &column));
        let (mut from, mut to) = (earlier.iter().find(|it| it.0 == *name).map(|it| &it.1), to);
        while let (Some(Type::List(earlier)), Type::List(item)) = (from, to) {
            (from, to) = (Some(&**earlier), &**item);
        }
        match (from, to) {
            (Some(Type::Struct(earlier)), Type::Struct(fields)) => {
                compare(fields, earlier, &field, &column, changes);
            }
            _ if from == Some(to) => {}
            _ => changes.push(Change {
                field,
                column,
                from: from.cloned(),
                to: to.clone(),
            }),
        }
    }
}

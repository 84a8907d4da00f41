//! Keeps a growing schema within its limit of columns.

use crate::{
    choices::prune,
    rules::Rules,
    schema::{Fields, MAX_COLUMNS, Scalar, Schema, Type},
};

/// The number of columns that can be added.
pub(crate) struct Room(usize);

impl Room {
    /// Returns the position of a field's column. A new one has no type yet.
    pub(crate) fn position(&mut self, columns: &mut Fields, name: &str) -> Option<usize> {
        columns.iter().position(|it| it.0 == name).or_else(|| {
            self.0 = self.0.checked_sub(1)?;
            columns.push((name.to_owned(), Type::Scalar(Scalar::Null)));
            Some(columns.len() - 1)
        })
    }

    /// Returns the type for a column that has had none. One that is too wide becomes JSON text.
    pub(crate) fn admit(&mut self, mut wanted: Type, path: &str, rules: &Rules) -> Type {
        if let Type::Struct(fields) = wanted.innermost() {
            prune(fields, path, &rules.omitted);
        }
        match wanted
            .width()
            .checked_sub(1)
            .and_then(|it| self.0.checked_sub(it))
        {
            Some(left) => self.0 = left,
            None => return Type::Scalar(Scalar::Json),
        }
        wanted
    }
}

impl Schema {
    pub(crate) fn room(&self) -> Room {
        let width = self.fields.iter().map(|(_, field)| field.width()).sum();
        Room(MAX_COLUMNS.saturating_sub(width))
    }
}

//! Adds and widens the columns that a record needs. No column ever changes its name.

use quipu_decode::outline::{Outline, Record};

use crate::{
    description::Description,
    names::path_of,
    notation::Notation,
    room::Room,
    rules::Rules,
    schema::{Fields, Scalar, Schema, Type},
    shape::{Shape, Version},
    widen::{Conflict, Sample},
};

/// What the columns lack for a record.
#[derive(Clone, Debug)]
pub struct Need(pub(crate) Cause);

#[derive(Clone, Debug)]
pub(crate) enum Cause {
    Writer(Description),
    Values(Sample),
}

impl Schema {
    /// Adds and widens columns for a record, within the limits of a schema. With `reads_text`, a
    /// new column gets the type of the value in its text.
    ///
    /// # Errors
    /// Returns an error if no type holds both a value and those of its column.
    pub fn follow(
        &mut self,
        need: &Need,
        notation: &Notation,
        reads_text: bool,
    ) -> Result<(), Conflict> {
        match &need.0 {
            Cause::Writer(description) => self.follow_writer(description),
            Cause::Values(sample) => *self = self.widened(sample, notation, reads_text)?,
        }
        Ok(())
    }

    /// A column that cannot take a declared type stays. The values decide whether it holds them.
    pub(crate) fn follow_writer(&mut self, description: &Description) {
        self.learn(description);
        let mut walk = Walk {
            room: self.room(),
            version: Version {
                lineage: &self.lineage,
                id: description.id,
            },
            rules: &self.rules,
        };
        let labels = description.label_record();
        for record in description.row.records().chain([&labels]) {
            walk.record(&mut self.fields, record, "", 0);
        }
    }
}

struct Walk<'a> {
    version: Version<'a>,
    rules: &'a Rules,
    room: Room,
}

impl Walk<'_> {
    fn record(&mut self, columns: &mut Fields, record: &Record, parent: &str, depth: usize) {
        for field in &record.fields {
            let name = self
                .version
                .lineage
                .column(record, field, self.version.id, columns);
            let path = path_of(parent, &name);
            // Only its values widen a pinned column, because a declared type need not be a number.
            if !self.rules.fixes(&path)
                && !self.rules.pinned.contains(&path)
                && let Some(at) = self.room.position(columns, &name)
            {
                self.value(&mut columns[at].1, &field.outline, &path, depth);
            }
        }
    }

    fn value(&mut self, column: &mut Type, outline: &Outline, path: &str, depth: usize) {
        match (&mut *column, outline.item()) {
            (Type::List(column), Some(item)) => self.value(column, item, path, depth + 1),
            (Type::List(_), None) => {}
            (Type::Struct(columns), _) => {
                for record in outline.records() {
                    self.record(columns, record, path, depth + 1);
                }
            }
            (Type::Scalar(known), _) => {
                let mut shape = Shape::default();
                shape.describe(outline, self.version, depth);
                match shape.into_type() {
                    wanted if *known == Scalar::Null => {
                        *column = self.room.admit(wanted, path, self.rules)
                    }
                    Type::Scalar(wanted) if !suits(*known, wanted) => {
                        *known = known.wider(wanted).unwrap_or(*known);
                    }
                    _ => {}
                }
            }
        }
    }
}

/// Returns whether a column stays until a value does not fit it.
fn suits(column: Scalar, wanted: Scalar) -> bool {
    use Scalar::{Bytes, Decimal, Float, Integer, String};
    // Avro changes between text and bytes freely. A decimal for other numbers is a user's choice.
    matches!(
        (column, wanted),
        (String, Bytes) | (Decimal { .. }, Integer | Float)
    )
}

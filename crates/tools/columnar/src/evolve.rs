//! Adds the columns that a writer's schema needs. No column ever changes its name or its type.
//!
//! If a field outgrows its column `price`, it gets a second one such as `price__float`. These
//! columns are its family, and each of them gets the values that fit it.

use quipu_decode::outline::{Outline, Record};

use crate::{
    description::Description,
    lineage::Lineage,
    schema::{Fields, MAX_COLUMNS, Names, Scalar, Schema, Type},
    shape::Shape,
};

impl Schema {
    /// Adds columns for the fields and the types that lack one, within the limits of a schema.
    /// Returns their names.
    pub fn follow(&mut self, description: &Description) -> Vec<String> {
        self.lineage.learn(&description.row, description.id);
        let width = self.fields.iter().map(|(_, field)| field.width()).sum();
        let mut walk = Walk {
            lineage: &self.lineage,
            free: MAX_COLUMNS.saturating_sub(width),
            added: Vec::new(),
        };
        let labels = description.label_record();
        for record in description.row.records().chain([&labels]) {
            walk.record(&mut self.fields, record, "", 0);
        }
        walk.added
    }
}

struct Walk<'a> {
    lineage: &'a Lineage,
    /// The number of columns that can be added.
    free: usize,
    added: Vec<String>,
}

impl Walk<'_> {
    fn record(&mut self, columns: &mut Fields, record: &Record, path: &str, depth: usize) {
        for field in &record.fields {
            let name = self.lineage.column(record, field, columns);
            let found = holder(columns, name, &field.outline, depth);
            let found = found.or_else(|| self.add(columns, name, &field.outline, path, depth));
            if let Some((name, column)) = found.map(|at| &mut columns[at]) {
                self.value(column, &field.outline, &format!("{path}{name}."), depth);
            }
        }
    }

    fn value(&mut self, column: &mut Type, outline: &Outline, path: &str, depth: usize) {
        match (column, outline.item()) {
            (Type::List(column), Some(item)) => self.value(column, item, path, depth + 1),
            (Type::Struct(columns), _) => {
                for record in outline.records() {
                    self.record(columns, record, path, depth + 1);
                }
            }
            _ => {}
        }
    }

    /// Returns the position of the new column.
    fn add(
        &mut self,
        columns: &mut Fields,
        name: &str,
        outline: &Outline,
        path: &str,
        depth: usize,
    ) -> Option<usize> {
        let column = type_of(outline, depth);
        let name = match family(columns, name).next() {
            Some(_) => format!("{name}__{}", suffix(&column)),
            None => name.to_owned(),
        };
        let mut names = if path.is_empty() {
            Names::of_table()
        } else {
            Names::default()
        };
        for (existing, _) in &*columns {
            names.claim(existing);
        }
        let free = self.free.checked_sub(column.width());
        self.free = free.filter(|_| names.claim(&name))?;
        self.added.push(format!("{path}{name}"));
        columns.push((name, column));
        Some(columns.len() - 1)
    }
}

fn type_of(outline: &Outline, depth: usize) -> Type {
    let mut shape = Shape::default();
    shape.describe(outline, &Lineage::default(), depth);
    shape.into_type()
}

fn suffix(column: &Type) -> String {
    match column {
        Type::Scalar(Scalar::Decimal { precision, scale }) => {
            format!("decimal_{precision}_{scale}")
        }
        Type::Scalar(scalar) => scalar.to_string(),
        Type::List(item) => format!("list_{}", suffix(item)),
        Type::Struct(_) => "struct".to_owned(),
    }
}

/// Returns the positions of the column `name` and of those for its other types.
pub(crate) fn family<'a>(columns: &'a Fields, name: &'a str) -> impl Iterator<Item = usize> {
    (0..columns.len()).filter(move |at| {
        let (other, column) = &columns[*at];
        let rest = other.strip_prefix(name);
        rest.is_some_and(|it| it.is_empty() || it.strip_prefix("__") == Some(&suffix(column)))
    })
}

/// Returns the position of the first column of a family that suits a type.
pub(crate) fn holder(
    columns: &Fields,
    name: &str,
    outline: &Outline,
    depth: usize,
) -> Option<usize> {
    family(columns, name).find(|at| holds(&columns[*at].1, outline, depth))
}

fn holds(column: &Type, outline: &Outline, depth: usize) -> bool {
    if outline.branches().all(|it| *it == Outline::Any) {
        return true;
    }
    match column {
        Type::List(column) => outline
            .branches()
            .all(|branch| matches!(branch, Outline::List(item) if holds(column, item, depth + 1))),
        Type::Struct(_) => outline
            .branches()
            .all(|it| matches!(it, Outline::Record(_))),
        Type::Scalar(column) => {
            matches!(type_of(outline, depth), Type::Scalar(wanted) if suits(*column, wanted))
        }
    }
}

fn suits(column: Scalar, wanted: Scalar) -> bool {
    use Scalar::{Bytes, Date, Decimal, Float, Integer, String, Timestamp};
    column.common(wanted) == Some(column)
        // Avro changes between text and bytes freely. The other columns are a user's choice.
        || matches!(
            (column, wanted),
            (String, Bytes)
                | (Timestamp, String | Integer)
                | (Date, String)
                | (Decimal { .. }, String | Integer | Float)
        )
}

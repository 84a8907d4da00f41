//! Changes the JSON of a writer's schema so that it matches the columns: renamed fields, defaults,
//! and the types of Kafka Connect. Most schemas need no change.

use std::collections::{BTreeSet, HashMap};

use jiter::{Jiter, JiterResult, Peek};
use quipu_decode::{
    Expected, RECORD_TYPE, SchemaId,
    outline::{Coded, Field, Outline, Record},
};

use crate::{
    column::Column,
    names::path_of,
    notation::Notation,
    object::{expected_value, key, next_text},
    schema::{Fields, Scalar, Schema, Type},
};

#[derive(Debug)]
pub(crate) enum Plan {
    Keep,
    Convert(Coded),
    List(Box<Plan>),
    /// One for each record of a union.
    Object(Vec<RecordPlan>),
}

#[derive(Debug)]
pub(crate) struct RecordPlan {
    name: String,
    /// The fields that change.
    fields: HashMap<String, Target>,
    defaults: Vec<Filler>,
}

/// The column that gets the value of a field.
#[derive(Debug)]
struct Target {
    /// With its quotes and its colon.
    key: String,
    plan: Plan,
}

/// The default of a field that the writer's schema lacks.
#[derive(Debug)]
struct Filler {
    column: String,
    member: String,
    /// A value of an open JSON Schema can have a field that its schema lacks.
    is_needed: bool,
}

/// Makes the plan for one writer's schema, and notes the fields that lose something.
pub(crate) struct Planner<'a> {
    pub(crate) schema: &'a Schema,
    pub(crate) notation: &'a Notation,
    pub(crate) id: Option<SchemaId>,
    pub(crate) warnings: &'a mut Vec<String>,
    /// The paths of the fields that are declared as times.
    pub(crate) times: BTreeSet<String>,
}

impl Planner<'_> {
    /// Also returns the types that the decoder must write.
    pub(crate) fn object(
        &mut self,
        outline: &Outline,
        columns: &Fields,
        path: &str,
    ) -> (Plan, Expected) {
        let (mut plans, mut expected) = (Vec::new(), HashMap::new());
        for record in outline.records() {
            let mut fields = HashMap::new();
            for field in &record.fields {
                let (target, wanted) = self.field(record, field, columns, path);
                expected.entry(field.name.clone()).or_insert(wanted);
                if !matches!(target.plan, Plan::Keep) || target.key != key(&field.name) {
                    fields.insert(field.name.clone(), target);
                }
            }
            plans.push(RecordPlan {
                name: record.name.clone(),
                fields,
                defaults: self.defaults(record, columns),
            });
        }
        let is_kept = plans
            .iter()
            .all(|it| it.fields.is_empty() && it.defaults.is_empty());
        let plan = if is_kept {
            Plan::Keep
        } else {
            Plan::Object(plans)
        };
        (plan, Expected::Object(expected))
    }

    fn field(
        &mut self,
        record: &Record,
        field: &Field,
        columns: &Fields,
        path: &str,
    ) -> (Target, Expected) {
        let name = self.schema.lineage.column(record, field, self.id, columns);
        let (key, own, path) = (key(&name), path_of(path, &field.name), path_of(path, &name));
        let is_omitted = self.schema.rules.omitted.contains(&path);
        let Some((_, column)) = columns.iter().find(|it| it.0 == name && !is_omitted) else {
            if !is_omitted {
                self.warnings
                    .push(format!("field {own:?} has no column, and is in _rest"));
            }
            return (
                Target {
                    key,
                    plan: Plan::Keep,
                },
                Expected::Any,
            );
        };
        if name != field.name {
            self.warnings.push(match self.schema.lineage.names(record, field, self.id).contains(&name) {
                true => format!("field {own:?} is in the column of its other name, {name:?}"),
                false => format!("field {own:?} is in the column {name:?}, because another field has had its name"),
            });
        }
        if let Some(loss) = loss(&field.outline, column) {
            self.warnings.push(format!("field {own:?} {loss}"));
        }
        let (plan, expected) = self.value(&field.outline, column, &path);
        (Target { key, plan }, expected)
    }

    fn value(&mut self, outline: &Outline, column: &Type, path: &str) -> (Plan, Expected) {
        if matches!(
            outline.single().map(Scalar::of),
            Some(Scalar::Timestamp | Scalar::Date)
        ) {
            self.times.insert(path.to_owned());
        }
        match (column, outline.single(), outline.item()) {
            (Type::Scalar(scalar), Some(Outline::Coded(coded)), _) if converts(*coded, *scalar) => {
                (Plan::Convert(*coded), Expected::Any)
            }
            (Type::List(column), _, Some(item)) => {
                let (plan, expected) = match self.value(item, column, path) {
                    (Plan::Keep, expected) => (Plan::Keep, expected),
                    (plan, expected) => (Plan::List(Box::new(plan)), expected),
                };
                (plan, Expected::List(Box::new(expected)))
            }
            (Type::Struct(columns), ..) if outline.records().next().is_some() => {
                self.object(outline, columns, path)
            }
            _ => (Plan::Keep, expected_value(column)),
        }
    }

    fn defaults(&self, record: &Record, columns: &Fields) -> Vec<Filler> {
        let mut defaults = Vec::new();
        for (at, json) in self.schema.lineage.defaults(record, self.id, columns) {
            let (column, column_type) = &columns[at];
            if Column::new(column_type).takes(json, self.notation) {
                defaults.push(Filler {
                    column: column.clone(),
                    member: key(column) + json,
                    is_needed: true,
                });
            }
        }
        defaults
    }
}

/// A column of the stored type keeps the stored values.
fn converts(coded: Coded, column: Scalar) -> bool {
    column == Scalar::of(&coded.meaning())
        || matches!(
            (coded, column),
            (Coded::Days, Scalar::Timestamp)
                | (Coded::ScaledUnits, Scalar::String)
                | (
                    Coded::Units { .. } | Coded::ScaledUnits,
                    Scalar::Decimal { .. }
                )
        )
}

/// Describes a column that lacks the type of its field.
fn loss(outline: &Outline, column: &Type) -> Option<&'static str> {
    match (column, outline.single()) {
        (Type::List(column), _) => loss(outline.item()?, column),
        (_, Some(Outline::Any)) => None,
        (Type::Scalar(Scalar::Json), _) => {
            Some("is JSON text, because no type of a column holds its values")
        }
        (Type::Scalar(Scalar::String), Some(Outline::Digits | Outline::Decimal { .. })) => Some(
            "is text, because its decimals have no fixed scale or over 38 digits: --schema can give it a type",
        ),
        _ => None,
    }
}

impl Plan {
    /// Appends the next value of `json` to `out`.
    pub(crate) fn apply(&mut self, json: &mut Jiter<'_>, out: &mut String) -> JiterResult<()> {
        match (self, json.peek()?) {
            (Self::List(item), Peek::Array) => {
                out.push('[');
                let mut next = json.known_array()?;
                while next.is_some() {
                    item.apply(json, out)?;
                    next = json.array_step()?;
                    out.extend(next.map(|_| ','));
                }
                out.push(']');
            }
            (Self::Object(records), Peek::Object) => object(select(records, json), json, out)?,
            (Self::Convert(coded), _) => {
                let stored = next_text(json)?;
                match coded.to_text(stored) {
                    Some(text) => out.extend(["\"", &text, "\""]),
                    None => out.push_str(stored),
                }
            }
            _ => out.push_str(next_text(json)?),
        }
        Ok(())
    }
}

/// Returns the plan for the record that an object names, or else all plans.
fn select<'a>(records: &'a mut [RecordPlan], json: &Jiter<'_>) -> &'a mut [RecordPlan] {
    let named = || {
        let mut json = json.clone();
        json.known_object().ok()?.filter(|it| *it == RECORD_TYPE)?;
        let name = json.next_str().ok()?;
        records.iter().position(|it| it.name == name)
    };
    match (records.len() > 1).then(named).flatten() {
        Some(at) => &mut records[at..=at],
        None => records,
    }
}

fn object(records: &mut [RecordPlan], json: &mut Jiter<'_>, out: &mut String) -> JiterResult<()> {
    out.push('{');
    let start = out.len();
    let separate = |out: &mut String| out.extend((out.len() > start).then_some(','));
    let mut name_start = json.current_index();
    let mut next = json.known_object()?;
    while let Some(name) = next {
        let is_moved = records
            .iter()
            .any(|it| !it.defaults.is_empty() && it.fields.contains_key(name));
        let defaults = records.iter_mut().flat_map(|it| &mut it.defaults);
        defaults.for_each(|it| it.is_needed &= is_moved || it.column != name);
        match records.iter_mut().find_map(|it| it.fields.get_mut(name)) {
            None => {
                json.next_skip()?;
                // The text begins with the brace or the comma that precedes the field.
                let member = str::from_utf8(json.slice_to_current(name_start)).unwrap_or_default();
                separate(out);
                out.push_str(member.trim_start().get(1..).unwrap_or_default());
            }
            Some(target) => {
                separate(out);
                out.push_str(&target.key);
                target.plan.apply(json, out)?;
            }
        }
        name_start = json.current_index();
        next = json.next_key()?;
    }
    let is_known = records.len() == 1;
    for default in records.iter_mut().flat_map(|it| &mut it.defaults) {
        if std::mem::replace(&mut default.is_needed, true) && is_known {
            separate(out);
            out.push_str(&default.member);
        }
    }
    out.push('}');
    Ok(())
}

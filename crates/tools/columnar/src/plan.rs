//! Changes the JSON of a writer's schema so that it matches the columns: renamed fields, defaults,
//! second columns, and the types of Kafka Connect. Most schemas need no change.

use std::collections::HashMap;

use jiter::{Jiter, JiterResult, Peek};
use quipu_decode::{
    Expected, RECORD_TYPE, SchemaId,
    outline::{Coded, Field, Outline, Record},
};

use crate::{
    column::Column,
    evolve::{family, holder},
    lineage::Lineage,
    notation::Notation,
    object::{expected_value, parser},
    schema::{Fields, Scalar, Type},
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
    fields: HashMap<String, Vec<Target>>,
    defaults: Vec<Filler>,
}

/// A column that gets the value of a field.
#[derive(Debug)]
struct Target {
    /// With its quotes and its colon.
    key: String,
    plan: Plan,
    /// An empty column of this type, if the target gets only the values that fit.
    probe: Option<Column>,
}

/// The default of a field that the writer's schema lacks.
#[derive(Debug)]
struct Filler {
    column: String,
    member: String,
    /// A value of an open JSON Schema can have a field that its schema lacks.
    is_needed: bool,
}

fn key(name: &str) -> String {
    format!("{}:", serde_json::json!(name))
}

/// Makes the plan for one writer's schema, and notes the fields that lose something.
pub(crate) struct Planner<'a> {
    pub(crate) lineage: &'a Lineage,
    pub(crate) notation: &'a Notation,
    pub(crate) id: Option<SchemaId>,
    pub(crate) warnings: &'a mut Vec<String>,
}

impl Planner<'_> {
    /// Also returns the types that the decoder must write.
    pub(crate) fn object(
        &mut self,
        outline: &Outline,
        columns: &Fields,
        path: &str,
        depth: usize,
    ) -> (Plan, Expected) {
        let (mut plans, mut expected) = (Vec::new(), HashMap::new());
        for record in outline.records() {
            let mut fields = HashMap::new();
            for field in &record.fields {
                let (targets, wanted) = self.field(record, field, columns, path, depth);
                expected.entry(field.name.clone()).or_insert(wanted);
                let is_kept =
                    |it: &Target| matches!(it.plan, Plan::Keep) && it.key == key(&field.name);
                if !targets.iter().all(is_kept) {
                    fields.insert(field.name.clone(), targets);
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
        depth: usize,
    ) -> (Vec<Target>, Expected) {
        let (name, path) = (
            self.lineage.column(record, field, columns),
            format!("{path}{}", field.name),
        );
        let found = holder(columns, name, &field.outline, depth);
        let Some(main) = found.or_else(|| family(columns, name).next()) else {
            self.warnings
                .push(format!("field {path:?} has no column, and is in _rest"));
            return (Vec::new(), Expected::Any);
        };
        let (main_name, main_type) = &columns[main];
        if main_name != name {
            self.warnings.push(format!(
                "field {path:?} has a type that the column {name:?} does not hold: read the column {main_name:?} too"
            ));
        } else if name != field.name {
            self.warnings.push(format!(
                "field {path:?} is in the column of its other name, {name:?}"
            ));
        }
        if let Some(loss) = found.and_then(|_| loss(&field.outline, main_type)) {
            self.warnings.push(format!("field {path:?} {loss}"));
        }
        let (mut targets, mut expected) = (Vec::new(), Expected::Any);
        for at in family(columns, name) {
            let (name, column) = &columns[at];
            let (plan, wanted) = self.value(&field.outline, column, &format!("{path}."), depth);
            if at == main {
                expected = wanted;
            }
            let (key, probe) = (key(name), (at != main).then(|| Column::new(column)));
            targets.push(Target { key, plan, probe });
        }
        (targets, expected)
    }

    fn value(
        &mut self,
        outline: &Outline,
        column: &Type,
        path: &str,
        depth: usize,
    ) -> (Plan, Expected) {
        match (column, outline.single(), outline.item()) {
            (Type::Scalar(scalar), Some(Outline::Coded(coded)), _) if converts(*coded, *scalar) => {
                (Plan::Convert(*coded), Expected::Any)
            }
            (Type::List(column), _, Some(item)) => {
                let (plan, expected) = match self.value(item, column, path, depth + 1) {
                    (Plan::Keep, expected) => (Plan::Keep, expected),
                    (plan, expected) => (Plan::List(Box::new(plan)), expected),
                };
                (plan, Expected::List(Box::new(expected)))
            }
            (Type::Struct(columns), ..) if outline.records().next().is_some() => {
                self.object(outline, columns, path, depth + 1)
            }
            _ => (Plan::Keep, expected_value(column)),
        }
    }

    fn defaults(&self, record: &Record, columns: &Fields) -> Vec<Filler> {
        let mut defaults = Vec::new();
        for (name, json) in self.lineage.defaults(record, self.id, columns) {
            for (column, column_type) in family(columns, name).map(|at| &columns[at]) {
                if Column::new(column_type).takes(json, self.notation) {
                    defaults.push(Filler {
                        column: column.clone(),
                        member: key(column) + json,
                        is_needed: true,
                    });
                }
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
    pub(crate) fn apply(
        &mut self,
        json: &mut Jiter<'_>,
        notation: &Notation,
        out: &mut String,
    ) -> JiterResult<()> {
        match (self, json.peek()?) {
            (Self::List(item), Peek::Array) => {
                out.push('[');
                let mut next = json.known_array()?;
                while next.is_some() {
                    item.apply(json, notation, out)?;
                    next = json.array_step()?;
                    out.extend(next.map(|_| ','));
                }
                out.push(']');
            }
            (Self::Object(records), Peek::Object) => {
                object(select(records, json), json, notation, out)?
            }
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

/// Returns the JSON of the next value.
fn next_text<'a>(json: &mut Jiter<'a>) -> JiterResult<&'a str> {
    let peek = json.peek()?;
    let start = json.current_index();
    json.known_skip(peek)?;
    // The parser reads a string, and a value ends between two of its characters.
    Ok(str::from_utf8(json.slice_to_current(start)).unwrap_or_default())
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

fn object(
    records: &mut [RecordPlan],
    json: &mut Jiter<'_>,
    notation: &Notation,
    out: &mut String,
) -> JiterResult<()> {
    out.push('{');
    let start = out.len();
    let separate = |out: &mut String| out.extend((out.len() > start).then_some(','));
    let mut name_start = json.current_index();
    let mut next = json.known_object()?;
    while let Some(name) = next {
        let defaults = records.iter_mut().flat_map(|it| &mut it.defaults);
        defaults.for_each(|it| it.is_needed &= it.column != name);
        match records.iter_mut().find_map(|it| it.fields.get_mut(name)) {
            None => {
                json.next_skip()?;
                // The text begins with the brace or the comma that precedes the field.
                let member = str::from_utf8(json.slice_to_current(name_start)).unwrap_or_default();
                separate(out);
                out.push_str(member.trim_start().get(1..).unwrap_or_default());
            }
            Some(targets) => {
                let value = next_text(json)?;
                for target in targets {
                    let before = out.len();
                    separate(out);
                    out.push_str(&target.key);
                    let written = out.len();
                    target.plan.apply(&mut parser(value), notation, out)?;
                    if target
                        .probe
                        .as_mut()
                        .is_some_and(|it| !it.takes(&out[written..], notation))
                    {
                        out.truncate(before);
                    }
                }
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

//! Gives the cells of a row the types of a JSON Schema, and checks each value against it.

use std::{collections::BTreeMap, error::Error, fmt, rc::Rc};

use boon::{CompileError, Compiler, Draft, SchemaIndex, Schemas, UrlLoader, ValidationError};
use chrono::{NaiveDate, SecondsFormat};
use serde_json::{Value, value::RawValue};

use super::{
    cells,
    scalars::{EncodeError, Result, expect, mismatch},
    times::{self, Times},
};
use crate::{
    json_schema::JsonSchema,
    outline::{self, Coded, Outline},
};

/// The address of a schema without an id.
const ORIGIN: &str = "schema:///root";
const MAX_PROBLEM_CHARS: usize = 200;

pub(super) struct JsonFormat {
    schemas: Schemas,
    root: SchemaIndex,
    outline: Outline,
}

impl fmt::Debug for JsonFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.outline.fmt(f)
    }
}

/// An address is only the name of a reference. The library would open it as a file.
struct References(Rc<JsonSchema>);

impl UrlLoader for References {
    fn load(&self, address: &str) -> std::result::Result<Value, Box<dyn Error>> {
        let found = self.0.document(address).cloned();
        Ok(found.ok_or("the schema has no reference with this name")?)
    }
}

impl JsonFormat {
    pub(super) fn new(schema: JsonSchema) -> Result<Self> {
        let (outline, root) = (outline::of_json(&schema), schema.root.clone());
        let (mut compiler, mut schemas) = (Compiler::new(), Schemas::new());
        // Confluent's serializers assume this draft too.
        compiler.set_default_draft(Draft::V7);
        compiler.use_loader(Box::new(References(Rc::new(schema))));
        let unusable = |error: CompileError| {
            let cause = format!("{error:#}");
            EncodeError::new(format_args!(
                "values cannot be checked against it, so write them with a client's serializer: {cause:.MAX_PROBLEM_CHARS$}"
            ))
        };
        compiler.add_resource(ORIGIN, root).map_err(unusable)?;
        let root = compiler.compile(ORIGIN, &mut schemas).map_err(unusable)?;
        Ok(Self {
            schemas,
            root,
            outline,
        })
    }

    /// A valid value keeps its bytes.
    pub(super) fn encode(&self, value: &Value, json: &[u8], times: &Times) -> Result<Vec<u8>> {
        if self.schemas.validate(value, self.root).is_ok() {
            return Ok(json.to_vec());
        }
        let raw = serde_json::from_slice(json).map_err(EncodeError::new)?;
        let typed = convert(raw, &self.outline, times)?;
        let value = serde_json::from_str(&typed).map_err(EncodeError::new)?;
        let checked = self.schemas.validate(&value, self.root);
        checked.map_err(|error| describe(&error))?;
        Ok(typed.into_bytes())
    }
}

/// Returns the JSON of a value with the types of the outline. Numbers keep all their digits.
fn convert(raw: &RawValue, outline: &Outline, times: &Times) -> Result<String> {
    let json = raw.get();
    match (json.as_bytes().first(), outline.item()) {
        (Some(b'{'), _) => object(json, outline, times),
        (Some(b'['), Some(item)) => {
            let items: Vec<&RawValue> = serde_json::from_str(json).map_err(EncodeError::new)?;
            let items = items.into_iter().map(|it| convert(it, item, times));
            Ok(format!(
                "[{}]",
                items.collect::<Result<Vec<_>>>()?.join(",")
            ))
        }
        (Some(b'"'), _) if !takes_text(outline) => {
            let text = serde_json::from_str(json).map_err(EncodeError::new)?;
            if cells::is_missing(&text) && outline.is_nullable() {
                return Ok("null".to_owned());
            }
            let mut attempts = outline.branches().map(|it| cell(&text, it, times));
            let first = attempts.next().unwrap_or_else(|| Ok(json.to_owned()));
            first.or_else(|error| attempts.find_map(Result::ok).ok_or(error))
        }
        _ => Ok(json.to_owned()),
    }
}

fn takes_text(outline: &Outline) -> bool {
    let mut branches = outline.branches();
    branches.any(|it| matches!(it, Outline::Any | Outline::Text | Outline::Json))
}

fn object(json: &str, outline: &Outline, times: &Times) -> Result<String> {
    let members: BTreeMap<String, &RawValue> =
        serde_json::from_str(json).map_err(EncodeError::new)?;
    let mut converted = Vec::new();
    for (name, member) in members {
        let mut fields = outline.records().flat_map(|it| &it.fields);
        let value = match fields.find(|it| it.name == name) {
            None => member.get().to_owned(),
            Some(field) => {
                let is_missing =
                    serde_json::from_str(member.get()).is_ok_and(|it| cells::is_missing(&it));
                let needs_value = field.is_required || field.outline.is_nullable();
                if is_missing && !needs_value && !takes_text(&field.outline) {
                    continue;
                }
                convert(member, &field.outline, times).map_err(|it| it.within(&name))?
            }
        };
        converted.push(format!("{}:{value}", Value::from(name)));
    }
    Ok(format!("{{{}}}", converted.join(",")))
}

/// Returns the JSON for a text in a field that does not take any text.
fn cell(text: &Value, outline: &Outline, times: &Times) -> Result<String> {
    let respelled = cells::respell(text);
    let value = respelled.as_ref().unwrap_or(text);
    let number = |value: &Value, is_whole: bool| {
        let digits = value.as_str()?.trim();
        let is_number = digits.parse::<serde_json::Number>().is_ok();
        (is_number && !(is_whole && digits.contains(['.', 'e', 'E']))).then(|| digits.to_owned())
    };
    match outline {
        Outline::Boolean => expect(
            value.as_bool().map(|it| it.to_string()),
            text,
            "true or false",
        ),
        Outline::Integer => expect(number(value, true), text, "an integer"),
        Outline::Float => expect(number(text, false), text, "a number"),
        Outline::Date => {
            let date = NaiveDate::from_epoch_days(times::date(text)?);
            Ok(format!("\"{}\"", expect(date, text, "a date")?))
        }
        Outline::Timestamp => {
            let time = times.instant(text)?;
            Ok(format!(
                "\"{}\"",
                time.to_rfc3339_opts(SecondsFormat::AutoSi, true)
            ))
        }
        Outline::Coded(Coded::Days) => Ok(times::date(value)?.to_string()),
        Outline::Coded(Coded::Instant(units)) => Ok(times.timestamp(value, *units)?.to_string()),
        Outline::Coded(Coded::TimeOfDay(units)) => {
            Ok(times::time_of_day(value, *units)?.to_string())
        }
        Outline::Coded(Coded::Units { .. }) => expect(number(text, false), text, "a number"),
        _ if value.is_array() || value.is_object() => Ok(text.as_str().unwrap_or_default().into()),
        _ => Err(mismatch(text, "an object or an array")),
    }
}

/// Names the first cause.
fn describe(mut error: &ValidationError<'_, '_>) -> EncodeError {
    while let Some(cause) = error.causes.first() {
        error = cause;
    }
    let problem = EncodeError::new(format_args!(
        "{:.MAX_PROBLEM_CHARS$}",
        error.kind.to_string()
    ));
    let place = error.instance_location.to_string();
    let names = place.rsplit('/').filter(|it| !it.is_empty());
    names.fold(problem, EncodeError::within)
}

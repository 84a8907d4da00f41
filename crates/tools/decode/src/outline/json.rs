//! The outline of a JSON Schema. It covers at least the values that the schema accepts.

use std::ptr;

use serde_json::Value;

use super::{Coded, Field, MAX_DEPTH, MAX_EXPANDED_FIELDS, Outline, Record, connect};
use crate::json_schema::JsonSchema;

/// References and combinations nest without adding a level to the value.
const MAX_NESTED_SCHEMAS: usize = 4 * MAX_DEPTH;

pub(crate) fn outline(schema: &JsonSchema) -> Outline {
    let mut walk = Walk {
        schema,
        parents: Vec::new(),
        // A nullable field of Kafka Connect has three schemas.
        steps_left: 3 * MAX_EXPANDED_FIELDS,
    };
    walk.value(&schema.root, &schema.root)
}

struct Walk<'a> {
    schema: &'a JsonSchema,
    /// The schemas that contain the current one.
    parents: Vec<&'a Value>,
    steps_left: usize,
}

impl<'a> Walk<'a> {
    fn value(&mut self, document: &'a Value, schema: &'a Value) -> Outline {
        self.steps_left = self.steps_left.saturating_sub(1);
        if self.steps_left == 0
            || self.parents.len() == MAX_NESTED_SCHEMAS
            || self.parents.iter().any(|it| ptr::eq(*it, schema))
        {
            return Outline::Json;
        }
        self.parents.push(schema);
        let mut outline = self.own(document, schema);
        let address = schema["$ref"].as_str();
        if let Some((document, target)) = address.and_then(|it| self.schema.follow(document, it)) {
            outline = both(outline, self.value(document, target));
        }
        for part in list(&schema["allOf"]) {
            outline = both(outline, self.value(document, part));
        }
        for branches in [&schema["anyOf"], &schema["oneOf"]].map(list) {
            if !branches.is_empty() {
                let union = Outline::union(branches.iter().map(|it| self.value(document, it)));
                outline = both(outline, union);
            }
        }
        self.parents.pop();
        outline
    }

    /// Follows the keywords that do not combine schemas.
    fn own(&mut self, document: &'a Value, schema: &'a Value) -> Outline {
        let constants = list(&schema["enum"]).iter().chain(schema.get("const"));
        let mut types: Vec<_> = match &schema["type"] {
            Value::String(name) => vec![name.as_str()],
            Value::Array(names) => names.iter().filter_map(Value::as_str).collect(),
            _ if schema.get("properties").is_some() => vec!["object"],
            _ => constants.map(type_of).collect(),
        };
        types.sort_unstable();
        types.dedup();
        match types.is_empty() {
            true => Outline::Any,
            false => Outline::union(types.iter().map(|it| self.typed(document, schema, it))),
        }
    }

    fn typed(&mut self, document: &'a Value, schema: &'a Value, name: &str) -> Outline {
        let title = schema["title"].as_str().unwrap_or_default();
        let stored = match (name, schema["format"].as_str()) {
            ("null", _) => return Outline::Null,
            ("boolean", _) => Outline::Boolean,
            ("integer", _) => Outline::Integer,
            ("number", _) => Outline::Float,
            ("string", Some("date-time")) => Outline::Timestamp,
            ("string", Some("date")) => Outline::Date,
            ("string", _) => Outline::Text,
            ("array", _) if schema.get("prefixItems").is_some() => {
                Outline::List(Box::new(Outline::Any))
            }
            ("array", _) => Outline::List(Box::new(self.value(document, &schema["items"]))),
            ("object", _) if title == connect::SCALED_UNITS => Outline::Coded(Coded::ScaledUnits),
            ("object", _) => self.object(document, schema, title),
            _ => Outline::Any,
        };
        let named = connect::named(title, &stored);
        let named = named.or_else(|| connect::decimal(title, &schema["connect.parameters"]));
        named.unwrap_or(stored)
    }

    fn object(&mut self, document: &'a Value, schema: &'a Value, title: &str) -> Outline {
        let Some(properties) = schema["properties"].as_object().filter(|it| !it.is_empty()) else {
            return Outline::Any;
        };
        let mut properties: Vec<_> = properties.iter().collect();
        properties.sort_by_key(|(_, it)| it["connect.index"].as_u64());
        let fields = properties.into_iter().map(|(name, property)| Field {
            default: Some(&property["default"])
                .filter(|it| !it.is_null())
                .map(Value::to_string),
            is_required: list(&schema["required"]).iter().any(|it| it == name),
            ..Field::new(name, self.value(document, property))
        });
        Outline::Record(Record {
            fields: fields.collect(),
            name: title.to_owned(),
        })
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn type_of(constant: &Value) -> &'static str {
    match constant {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(it) if it.is_i64() => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) | Value::Object(_) => "",
    }
}

/// Returns the type of the values that two schemas accept. Objects have the fields of both.
fn both(first: Outline, second: Outline) -> Outline {
    match (first, second) {
        (Outline::Any, other) => other,
        (Outline::Record(mut record), other) if other.records().next().is_some() => {
            for field in other.records().flat_map(|it| &it.fields) {
                match record.fields.iter_mut().find(|it| it.name == field.name) {
                    Some(known) if known.outline == Outline::Any => *known = field.clone(),
                    Some(_) => {}
                    None => record.fields.push(field.clone()),
                }
            }
            Outline::Record(record)
        }
        (first, _) => first,
    }
}

//! Brings a schema into its normal form, and extracts the outline that the library parses.
//!
//! The outline has only what decides the bytes of a value. The library copies a type for each of
//! its aliases, and has no bound on the work for a default, so both stay outside.

use std::collections::HashMap;

use serde_json::{Map, Value, json};

use crate::{
    input::{Checks, check_name_size},
    work::Work,
};

pub(super) const PRIMITIVES: [&str; 8] = [
    "null", "boolean", "int", "long", "float", "double", "bytes", "string",
];
/// The memory that the library needs for a type or a field.
const TYPE_BYTES: usize = 200;
const SYMBOL_BYTES: usize = 32;

/// What the outline omits of a named type.
#[derive(Default)]
pub(super) struct Details {
    pub(super) aliases: Vec<String>,
    pub(super) fields: Vec<FieldDetails>,
    pub(super) has_default_symbol: bool,
    pub(super) is_strict: bool,
}

pub(super) struct FieldDetails {
    pub(super) aliases: Vec<String>,
    pub(super) default: Option<Value>,
}

#[derive(Default)]
pub(super) struct Outliner {
    details: HashMap<String, Details>,
    work: Work,
    is_strict: bool,
    enclosing_records: usize,
}

type Object = Map<String, Value>;

impl Outliner {
    /// Normalizes a schema in place, and returns its outline. Later schemas can use its types.
    pub(super) fn document(&mut self, schema: &mut Value, checks: Checks) -> Result<Value, String> {
        self.is_strict = checks == Checks::Strict;
        self.schema(schema, "")
    }

    /// Returns the details by the full names of the types.
    pub(super) fn into_details(self) -> HashMap<String, Details> {
        self.details
    }

    fn schema(&mut self, schema: &mut Value, namespace: &str) -> Result<Value, String> {
        self.reserve(TYPE_BYTES)?;
        match schema {
            Value::String(name) => self.use_name(name, namespace),
            Value::Array(branches) => branches
                .iter_mut()
                .map(|it| self.schema(it, namespace))
                .collect(),
            Value::Object(object) => {
                let outline = self.object(object, namespace)?;
                if object.len() == 1
                    && let Some(inner) = object.remove("type")
                {
                    *schema = inner;
                }
                Ok(outline)
            }
            other => Err(format!(
                "{other} is not a type: use a name, an object or an array"
            )),
        }
    }

    fn object(&mut self, object: &mut Object, namespace: &str) -> Result<Value, String> {
        let (kind, content) = match attribute(object, "type")?.as_str() {
            Some("record" | "error") => return self.define("record", object, namespace),
            Some("enum") => return self.define("enum", object, namespace),
            Some("fixed") => return self.define("fixed", object, namespace),
            Some("array") => ("array", "items"),
            Some("map") => ("map", "values"),
            None if self.is_strict => return Err("the \"type\" of a type must be a name".into()),
            _ => return self.schema(attribute(object, "type")?, namespace),
        };
        let mut outline = json!({"type": kind});
        outline[content] = self.schema(attribute(object, content)?, namespace)?;
        Ok(outline)
    }

    fn use_name(&mut self, name: &mut String, namespace: &str) -> Result<Value, String> {
        if PRIMITIVES.contains(&name.as_str()) {
            return Ok(name.as_str().into());
        }
        // Java also finds a type that has no namespace.
        let mut candidates = [namespace, ""].into_iter().map(|it| qualify(name, it));
        let Some(full_name) = candidates.find(|it| self.details.contains_key(it)) else {
            return Err(format!(
                "the type {name:?} is not defined: define it, or add a reference"
            ));
        };
        self.reserve(full_name.len())?;
        let (space, short) = split(&full_name);
        if space == namespace && !is_keyword(short) {
            short.clone_into(name);
        }
        Ok(absolute(&full_name))
    }

    fn define(
        &mut self,
        kind: &str,
        object: &mut Object,
        enclosing: &str,
    ) -> Result<Value, String> {
        let full_name = self.normalize_name(object, enclosing)?;
        let is_repeated = self.details.contains_key(&full_name);
        if is_repeated && self.is_strict {
            return Err(format!("the type {full_name} is defined twice"));
        }
        self.details.entry(full_name.clone()).or_default();
        let mut details = Details {
            is_strict: self.is_strict,
            ..Details::default()
        };
        for alias in self.aliases(object)? {
            self.work.spend(full_name.len() + SYMBOL_BYTES)?;
            details.aliases.push(qualify(&alias, split(&full_name).0));
        }
        let mut outline = json!({"type": kind, "name": absolute(&full_name)});
        let blame = |problem| format!("{full_name}: {problem}");
        match kind {
            "record" => outline["fields"] = self.fields(&full_name, object, &mut details)?,
            "enum" => outline["symbols"] = self.symbols(object, &mut details).map_err(blame)?,
            _ => outline["size"] = attribute(object, "size").map_err(blame)?.clone(),
        }
        if is_repeated {
            return Ok(absolute(&full_name));
        }
        self.details.insert(full_name, details);
        Ok(outline)
    }

    /// Returns the full name. The normal form has a namespace only where it changes.
    fn normalize_name(&mut self, object: &mut Object, enclosing: &str) -> Result<String, String> {
        let namespace = object.remove("namespace");
        let namespace = namespace
            .as_ref()
            .and_then(Value::as_str)
            .unwrap_or(enclosing);
        let full_name = qualify(name_of(object)?, namespace);
        check_name_size(&full_name)?;
        self.reserve(full_name.len())?;
        full_name
            .split('.')
            .try_for_each(|part| self.check_name(part))?;
        if PRIMITIVES.contains(&full_name.as_str()) || full_name.starts_with('.') {
            return Err(format!("a type cannot have the name {full_name:?}"));
        }
        let (namespace, name) = split(&full_name);
        object.insert("name".into(), name.into());
        if namespace != enclosing {
            object.insert("namespace".into(), namespace.into());
        }
        Ok(full_name)
    }

    fn fields(
        &mut self,
        record: &str,
        object: &mut Object,
        details: &mut Details,
    ) -> Result<Value, String> {
        let Some(Value::Array(fields)) = object.get_mut("fields") else {
            return Err(format!("the record {record} needs an array \"fields\""));
        };
        self.enclosing_records += 1;
        let mut outlines = Vec::new();
        for object in fields {
            let Value::Object(object) = object else {
                return Err(format!("each field of {record} must be an object"));
            };
            let name = name_of(object).map_err(|problem| format!("a field of {record}: {problem}"));
            let name = name?.to_owned();
            let blame = |problem| format!("{record}.{name}: {problem}");
            self.check_name(&name).map_err(blame)?;
            self.reserve(TYPE_BYTES + 2 * name.len())?;
            details.fields.push(FieldDetails {
                aliases: self.aliases(object).map_err(blame)?,
                default: object.get("default").cloned(),
            });
            let schema = attribute(object, "type").and_then(|it| self.schema(it, split(record).0));
            outlines.push(field(&name, schema.map_err(blame)?));
        }
        self.enclosing_records -= 1;
        Ok(outlines.into())
    }

    fn symbols(&mut self, object: &mut Object, details: &mut Details) -> Result<Value, String> {
        let symbols = strings(attribute(object, "symbols")?);
        let symbols = symbols.ok_or("\"symbols\" must be an array of strings")?;
        for symbol in &symbols {
            self.check_name(symbol)?;
            self.reserve(SYMBOL_BYTES + symbol.len())?;
        }
        if let Some(Value::String(default)) = object.get("default") {
            details.has_default_symbol = symbols.contains(default);
            if self.is_strict && !details.has_default_symbol {
                return Err(format!("the default {default:?} is not one of the symbols"));
            }
        }
        Ok(symbols.into())
    }

    fn aliases(&self, object: &Object) -> Result<Vec<String>, String> {
        match object.get("aliases").map(strings) {
            Some(None) if self.is_strict => Err("\"aliases\" must be an array of strings".into()),
            aliases => Ok(aliases.flatten().unwrap_or_default()),
        }
    }

    /// Java accepts the letters of all scripts, although the specification has only ASCII.
    fn check_name(&self, name: &str) -> Result<(), String> {
        let is_valid = name.starts_with(|it: char| it.is_alphabetic() || it == '_')
            && name.chars().all(|it| it.is_alphanumeric() || it == '_');
        if self.is_strict && !is_valid {
            return Err(format!(
                "{name:?} is not a valid name: use letters, digits and _, and no digit first"
            ));
        }
        Ok(())
    }

    /// The library keeps a copy of each record, with all that is nested in it.
    fn reserve(&mut self, bytes: usize) -> Result<(), String> {
        Ok(self.work.spend(bytes * (self.enclosing_records + 2))?)
    }
}

/// Returns the outline of a field.
pub(super) fn field(name: &str, schema: Value) -> Value {
    let mut field = json!({"name": name});
    field["type"] = schema;
    field
}

/// Returns the namespace and the rest of a full name.
pub(super) fn split(full_name: &str) -> (&str, &str) {
    full_name.rsplit_once('.').unwrap_or(("", full_name))
}

pub(super) fn qualify(name: &str, namespace: &str) -> String {
    match name.rsplit_once('.').unwrap_or((namespace, name)) {
        ("", name) => name.to_owned(),
        (namespace, name) => format!("{namespace}.{name}"),
    }
}

/// A leading dot keeps the library from adding the enclosing namespace.
fn absolute(full_name: &str) -> Value {
    let (namespace, name) = split(full_name);
    format!("{namespace}.{name}").into()
}

fn is_keyword(name: &str) -> bool {
    PRIMITIVES.contains(&name)
        || ["record", "error", "enum", "fixed", "array", "map"].contains(&name)
}

fn attribute<'a>(object: &'a mut Object, key: &str) -> Result<&'a mut Value, String> {
    object
        .get_mut(key)
        .ok_or_else(|| format!("the attribute {key:?} is missing"))
}

fn name_of(object: &mut Object) -> Result<&str, String> {
    attribute(object, "name")?
        .as_str()
        .ok_or_else(|| "\"name\" must be a string".into())
}

fn strings(list: &Value) -> Option<Vec<String>> {
    list.as_array()?
        .iter()
        .map(|it| it.as_str().map(str::to_owned))
        .collect()
}

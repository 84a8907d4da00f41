//! Writes a schema without references, and without the attributes that Java's parser drops.
//!
//! A class that Java has generated sends its schema in this form.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::outline::{PRIMITIVES, qualify, split};
use crate::input::MAX_DEPTH;

/// Java keeps each of these only on the kinds of type that it belongs to.
const RESERVED: [&str; 9] = [
    "aliases",
    "doc",
    "fields",
    "items",
    "name",
    "namespace",
    "size",
    "symbols",
    "values",
];

type Object = Map<String, Value>;

/// The documents are in their normal forms, and the last one is the schema.
pub(super) fn resolve(documents: &[Value]) -> Result<Value, String> {
    let mut resolver = Resolver::default();
    documents.iter().for_each(|it| resolver.collect(it, ""));
    let root = documents.last().unwrap_or(&Value::Null);
    resolver.write(root, ("", ""), 0)
}

#[derive(Default)]
struct Resolver<'a> {
    /// By full name.
    definitions: HashMap<String, &'a Object>,
    written: HashSet<String>,
}

impl<'a> Resolver<'a> {
    fn collect(&mut self, schema: &'a Value, enclosing: &str) {
        let object = match schema {
            Value::Array(all) => return all.iter().for_each(|it| self.collect(it, enclosing)),
            Value::Object(object) => object,
            _ => return,
        };
        let Some(name) = defined_name(object, enclosing) else {
            let inner = object.get(content_of(object));
            return inner.into_iter().for_each(|it| self.collect(it, enclosing));
        };
        let fields = object.get("fields").and_then(Value::as_array);
        for field in fields.into_iter().flatten() {
            self.collect(&field["type"], split(&name).0);
        }
        self.definitions.entry(name).or_insert(object);
    }

    /// `namespaces` has the enclosing one where the schema was read, and where it is written.
    fn write(
        &mut self,
        schema: &Value,
        namespaces: (&str, &str),
        depth: usize,
    ) -> Result<Value, String> {
        if depth > MAX_DEPTH {
            return Err(format!(
                "with its references, it is nested more than {MAX_DEPTH} levels deep"
            ));
        }
        let (read_in, written_in) = namespaces;
        match schema {
            Value::String(name) if !PRIMITIVES.contains(&name.as_str()) => {
                let full = Some(qualify(name, read_in));
                let full = full.filter(|it| self.definitions.contains_key(it));
                self.named(
                    &full.unwrap_or_else(|| qualify(name, "")),
                    written_in,
                    depth,
                )
            }
            Value::Array(all) => {
                let branches = all.iter().map(|it| self.write(it, namespaces, depth + 1));
                branches.collect()
            }
            Value::Object(object) => match defined_name(object, read_in) {
                Some(name) => self.named(&name, written_in, depth),
                None => self.unnamed(object, namespaces, depth),
            },
            other => Ok(other.clone()),
        }
    }

    fn unnamed(
        &mut self,
        object: &Object,
        namespaces: (&str, &str),
        depth: usize,
    ) -> Result<Value, String> {
        let (mut kept, content) = (attributes(object, &[]), content_of(object));
        let inner = object.get(content).unwrap_or(&Value::Null);
        let inner = self.write(inner, namespaces, depth + 1)?;
        let is_primitive = inner.as_str().is_some_and(|it| PRIMITIVES.contains(&it));
        // The use of a named type has no attributes of its own.
        if content == "type" && (kept.len() == 1 || !is_primitive) {
            return Ok(inner);
        }
        kept.insert(content.to_owned(), inner);
        Ok(kept.into())
    }

    /// Returns the definition at the first use of a type, and its name afterwards.
    fn named(&mut self, full: &str, enclosing: &str, depth: usize) -> Result<Value, String> {
        let (namespace, name) = split(full);
        let known = self.definitions.get(full).copied();
        let Some(object) = known.filter(|_| self.written.insert(full.to_owned())) else {
            return Ok(full.into());
        };
        let own = match kind_of(object) {
            "enum" => "symbols",
            "fixed" => "size",
            _ => "doc",
        };
        let mut kept = attributes(object, &["aliases", "doc", own]);
        kept.insert("name".to_owned(), name.into());
        if namespace != enclosing {
            kept.insert("namespace".to_owned(), namespace.into());
        }
        let aliases = kept.get_mut("aliases").and_then(Value::as_array_mut);
        for alias in aliases.into_iter().flatten() {
            let relative = alias.as_str().map(split).filter(|it| it.0 == namespace);
            *alias = relative.map_or_else(|| alias.clone(), |it| it.1.into());
        }
        if let ("record" | "error", Some(Value::Array(all))) =
            (kind_of(object), object.get("fields"))
        {
            let fields = all.iter().filter_map(Value::as_object);
            let fields = fields.map(|it| self.field(it, namespace, depth + 2));
            kept.insert("fields".to_owned(), fields.collect::<Result<_, _>>()?);
        }
        Ok(kept.into())
    }

    fn field(&mut self, field: &Object, namespace: &str, depth: usize) -> Result<Value, String> {
        let mut kept = attributes(field, &RESERVED);
        let order = kept.get("order").and_then(Value::as_str);
        if order.is_some_and(|it| it.eq_ignore_ascii_case("ascending")) {
            kept.remove("order");
        }
        let schema = field.get("type").unwrap_or(&Value::Null);
        let schema = self.write(schema, (namespace, namespace), depth + 1)?;
        kept.insert("type".to_owned(), schema);
        Ok(kept.into())
    }
}

fn kind_of(object: &Object) -> &str {
    let kind = object.get("type").and_then(Value::as_str);
    kind.unwrap_or_default()
}

/// Returns the attribute with the inner type of a type that has no name.
fn content_of(object: &Object) -> &'static str {
    match kind_of(object) {
        "array" => "items",
        "map" => "values",
        _ => "type",
    }
}

fn defined_name(object: &Object, enclosing: &str) -> Option<String> {
    let is_named = ["record", "error", "enum", "fixed"].contains(&kind_of(object));
    let name = object.get("name").filter(|_| is_named)?.as_str()?;
    let namespace = object.get("namespace").and_then(Value::as_str);
    Some(qualify(name, namespace.unwrap_or(enclosing)))
}

/// Copies the attributes that are not reserved, and those in `own` that say something.
fn attributes(object: &Object, own: &[&str]) -> Object {
    let kept = object.iter().filter(|(name, value)| match name.as_str() {
        "doc" if value.is_null() => false,
        "aliases" if value.as_array().is_some_and(Vec::is_empty) => false,
        name => !RESERVED.contains(&name) || own.contains(&name),
    });
    // The caller replaces an inner type, whose copy would cost its size at each level.
    kept.map(|(name, value)| match (name.as_str(), value) {
        ("type", Value::Object(_) | Value::Array(_)) => (name.clone(), Value::Null),
        _ => (name.clone(), value.clone()),
    })
    .collect()
}

//! Writes a program's value, and makes sure that each variant became the branch with its name.

use apache_avro::{Schema, types::Value, writer::datum::GenericDatumWriter};
use prost::encoding::decode_varint;
use serde::Serialize;
use serde_json::Value as Json;

use super::schema::{Avro, label, text_of};
use crate::schemas::is_same_name;

impl Avro {
    /// Appends the value to `bytes`.
    pub(in crate::schemas) fn write(
        &self,
        value: &impl Serialize,
        bytes: &mut Vec<u8>,
    ) -> Result<(), String> {
        let start = bytes.len();
        let writer = GenericDatumWriter::builder(&self.root)
            .resolved_schemata(self.names()?)
            .build();
        writer
            .and_then(|it| it.write_ser(bytes, value))
            .map_err(text_of)?;
        // Confluent's serializers write such a value without its length.
        if matches!(self.root, Schema::Bytes) {
            let mut data = &bytes[start..];
            decode_varint(&mut data).map_err(text_of)?;
            bytes.drain(start..bytes.len() - data.len());
        }
        // The library writes a variant that holds one value as the branch at its position. JSON
        // has the names of the variants. It lacks only numbers beyond 64 bits.
        if self.has_choices()
            && let Ok(json) = serde_json::to_value(value)
        {
            self.check(&json, &self.decode(&bytes[start..])?, &self.root)?;
        }
        Ok(())
    }

    fn has_choices(&self) -> bool {
        let fields = self.named.values().flat_map(|it| match it {
            Schema::Record(record) => &record.fields[..],
            _ => &[],
        });
        has_choice(&self.root) || fields.into_iter().any(|it| has_choice(&it.schema))
    }

    fn check(&self, json: &Json, value: &Value, schema: &Schema) -> Result<(), String> {
        match (self.definition(schema), value) {
            (Schema::Union(union), Value::Union(position, value)) => {
                let branch = union.get_variant(*position as usize).map_err(text_of)?;
                let Some((variant, held)) = variant_of(json, value) else {
                    return self.check(json, value, branch);
                };
                let is_named = |it: &Schema| {
                    is_same_name(label(it), variant)
                        || it.name().is_some_and(|it| it.fullname(None) == variant)
                };
                if !is_named(branch) && union.variants().iter().any(is_named) {
                    return Err(format!(
                        "the variant {variant} is at the position of the branch {}: give the \
                         variants the order of the union",
                        label(branch)
                    ));
                }
                self.check(held, value, branch)
            }
            (Schema::Record(record), Value::Record(values)) => {
                let mut fields = record.fields.iter().zip(values);
                fields
                    .try_for_each(|(it, (name, value))| self.check(&json[name], value, &it.schema))
            }
            (Schema::Array(array), Value::Array(items)) => {
                let mut items = items.iter().enumerate();
                items.try_for_each(|(at, value)| self.check(&json[at], value, &array.items))
            }
            (Schema::Map(map), Value::Map(entries)) => {
                let mut entries = entries.iter();
                entries.try_for_each(|(key, value)| self.check(&json[key], value, &map.types))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the name of a variant and what it holds, unless the JSON is the written value itself.
fn variant_of<'a>(json: &'a Json, written: &Value) -> Option<(&'a str, &'a Json)> {
    match (json, written) {
        (Json::String(name), Value::Null) => Some((name, &Json::Null)),
        (Json::Object(members), _) if members.len() == 1 => {
            let (name, held) = members.iter().next()?;
            let is_member = match written {
                Value::Record(fields) => fields.iter().any(|(it, _)| it == name),
                Value::Map(entries) => entries.contains_key(name),
                _ => false,
            };
            (!is_member).then_some((name, held))
        }
        _ => None,
    }
}

/// Returns whether a type, without the named types in it, has a union that is more than an option.
fn has_choice(schema: &Schema) -> bool {
    match schema {
        Schema::Union(union) => {
            let all = union.variants();
            all.len() > 1 + usize::from(union.is_nullable()) || all.iter().any(has_choice)
        }
        Schema::Array(array) => has_choice(&array.items),
        Schema::Map(map) => has_choice(&map.types),
        _ => false,
    }
}

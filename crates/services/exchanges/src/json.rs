//! Converts tables from and to JSON, and splits JSON without building its tree.

use serde::de::{Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value as Json, value::RawValue};

use crate::table::{Table, TableWriter, Value};

pub(crate) fn of_table(table: &Table) -> Map<String, Json> {
    let field = |(name, value): (bytes::Bytes, Value)| {
        (
            String::from_utf8_lossy(&name).into_owned(),
            of_value(&value),
        )
    };
    table.iter().map(field).collect()
}

pub(crate) fn of_value(value: &Value) -> Json {
    (value.as_integer().map(Json::from))
        .or_else(|| value.as_boolean().map(Json::from))
        .or_else(|| value.as_double().map(Json::from))
        .or_else(|| value.as_table().map(|it| of_table(&it).into()))
        .or_else(|| Some(value.as_array()?.map(|it| of_value(&it)).collect()))
        .unwrap_or_else(|| match value.kind() {
            b'V' => Json::Null,
            _ => String::from_utf8_lossy(&value.to_header()).into(),
        })
}

pub(crate) fn to_table(fields: &Map<String, Json>) -> Table {
    let add =
        |table: TableWriter, (name, value): (&String, &Json)| table.with(name, &to_value(value));
    fields.iter().fold(TableWriter::default(), add).finish()
}

fn to_value(json: &Json) -> Value {
    match json {
        Json::Null => Value::void(),
        Json::Bool(it) => Value::boolean(*it),
        Json::Number(it) => it.as_i64().map_or_else(
            || Value::double(it.as_f64().unwrap_or_default()),
            Value::integer,
        ),
        Json::String(it) => Value::text(it.clone()),
        Json::Array(all) => Value::array(all.iter().map(to_value)),
        Json::Object(fields) => Value::table(to_table(fields)),
    }
}

/// Returns the members of an object or a list, up to one more than `max`. Those of a list have no
/// names. Any other value has no members.
pub(crate) fn members(json: &RawValue, max: usize) -> Vec<(String, &RawValue)> {
    let mut reader = serde_json::Deserializer::from_str(json.get());
    reader.deserialize_any(Members(max)).unwrap_or_default()
}

struct Members(usize);

impl<'de> Visitor<'de> for Members {
    type Value = Vec<(String, &'de RawValue)>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object or a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut all = Vec::new();
        while let Some(member) = list.next_element()? {
            all.extend((all.len() <= self.0).then(|| (String::new(), member)));
        }
        Ok(all)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut all = Vec::new();
        while let Some(member) = object.next_entry()? {
            all.extend((all.len() <= self.0).then_some(member));
        }
        Ok(all)
    }
}

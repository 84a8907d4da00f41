//! Converts tables from and to JSON.

use serde_json::{Map, Value as Json};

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

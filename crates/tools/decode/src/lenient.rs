//! Accepts the schemas that registries accept. They check less than the Avro library does.

use serde_json::Value;

/// Attributes that have no effect on the bytes of a value.
const UNUSED_ATTRIBUTES: [&str; 4] = ["aliases", "default", "doc", "order"];

/// The attributes in which a field keeps what the library would check or drop.
pub(crate) const ALIASES: &str = "quipu.aliases";
/// The text of the JSON.
pub(crate) const DEFAULT: &str = "quipu.default";
/// The name that Kafka Connect gives to the field's type.
pub(crate) const MEANING: &str = "quipu.meaning";

/// Returns a schema without the parts that decoding does not need.
pub(crate) fn reduce(text: &str) -> serde_json::Result<String> {
    let mut schema = serde_json::from_str(text)?;
    reduce_value(&mut schema);
    Ok(schema.to_string())
}

fn reduce_value(schema: &mut Value) {
    match schema {
        Value::Array(items) => items.iter_mut().for_each(reduce_value),
        Value::Object(attributes) => {
            if let Some(Value::Array(fields)) = attributes.get_mut("fields") {
                fields.iter_mut().for_each(keep_attributes);
            }
            // Producers put any text into a string with the logical type `uuid`.
            let is_string = attributes.get("type").is_some_and(|it| it == "string");
            attributes.retain(|name, value| match name.as_str() {
                "logicalType" => value.is_string() && !is_string,
                name => !value.is_null() && !UNUSED_ATTRIBUTES.contains(&name),
            });
            if attributes.contains_key("fields")
                && attributes.get("type").is_some_and(|it| it == "error")
            {
                attributes["type"] = "record".into();
            }
            attributes.values_mut().for_each(reduce_value);
        }
        _ => {}
    }
}

fn keep_attributes(field: &mut Value) {
    let default = field.get("default").filter(|it| !it.is_null());
    let kept = [
        (ALIASES, field.get("aliases").cloned()),
        (DEFAULT, default.map(|it| it.to_string().into())),
        (MEANING, field.get("type").and_then(meaning).cloned()),
    ];
    if let Value::Object(attributes) = field {
        let kept = kept.into_iter();
        attributes.extend(kept.filter_map(|(name, value)| Some((name.to_owned(), value?))));
    }
}

fn meaning(schema: &Value) -> Option<&Value> {
    match schema {
        Value::Array(branches) => branches.iter().find_map(meaning),
        _ => (schema.get("connect.name")).or_else(|| meaning(schema.get("items")?)),
    }
}

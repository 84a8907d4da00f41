//! Accepts the schemas that registries accept. They check less than the Avro library does.

use std::sync::Once;

use apache_avro::{
    AvroResult,
    validator::{
        self, EnumSymbolNameValidator, RecordFieldNameValidator, SchemaNameValidator,
        SchemaNamespaceValidator,
    },
};
use serde_json::Value;

/// The memory that the decoded form of one record can take. A few bytes can claim any length.
const MAX_RECORD_BYTES: usize = 64 << 20;
/// Attributes that have no effect on the bytes of a value.
const UNUSED_ATTRIBUTES: [&str; 4] = ["aliases", "default", "doc", "order"];

/// Applies the settings of the library, which are global.
pub(crate) fn configure_library() {
    static CONFIGURED: Once = Once::new();
    CONFIGURED.call_once(|| {
        apache_avro::util::max_allocation_bytes(MAX_RECORD_BYTES);
        // These calls fail only after a schema was parsed.
        let _ = validator::set_schema_name_validator(Box::new(AnyName));
        let _ = validator::set_schema_namespace_validator(Box::new(AnyName));
        let _ = validator::set_enum_symbol_name_validator(Box::new(AnyName));
        let _ = validator::set_record_field_name_validator(Box::new(AnyName));
    });
}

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

struct AnyName;

impl SchemaNameValidator for AnyName {
    /// Returns the position of the name after its namespace.
    fn validate(&self, name: &str) -> AvroResult<usize> {
        Ok(name.rfind('.').map_or(0, |dot| dot + 1))
    }
}

impl SchemaNamespaceValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

impl EnumSymbolNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

impl RecordFieldNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

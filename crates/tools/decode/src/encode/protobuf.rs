//! Builds Protobuf messages from JSON.

use std::collections::HashMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use prost_reflect::{
    DynamicMessage, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, Value,
    prost::encoding::encode_varint,
};
use serde_json::{Value as Json, json};

use super::{
    cells,
    scalars::{EncodeError, Result, base64, decimal, expect, float, parse},
    times::Times,
};
use crate::protobuf::WellKnown;

/// The message that stands for any JSON value, including null.
const ANY_JSON: &str = "google.protobuf.Value";
const ANY_TEXT: &str = "google.protobuf.StringValue";

/// The name of a message needs no package.
pub(super) fn find(file: &FileDescriptor, name: &str) -> Result<MessageDescriptor> {
    let names = [name.to_owned(), format!("{}.{name}", file.package_name())];
    let mut found = names
        .iter()
        .filter_map(|it| file.parent_pool().get_message_by_name(it));
    let found = found.find(|it| it.parent_file() == *file);
    found.ok_or_else(|| EncodeError::new(format_args!("it has no message {name:?}")))
}

/// Returns the bytes that select a message after the id of its schema.
pub(super) fn path(message: &MessageDescriptor) -> Vec<u8> {
    // The descriptor's path has the number of a list before each position.
    let mut positions: Vec<_> = message.path().iter().copied().skip(1).step_by(2).collect();
    if positions == [0] {
        positions.clear();
    }
    let mut bytes = Vec::new();
    encode_varint(2 * positions.len() as u64, &mut bytes);
    for position in positions {
        encode_varint(2 * u64::from(position.unsigned_abs()), &mut bytes);
    }
    bytes
}

pub(super) fn fields(
    json: &Json,
    descriptor: &MessageDescriptor,
    times: &Times,
) -> Result<DynamicMessage> {
    let mut message = DynamicMessage::new(descriptor.clone());
    for (name, member) in expect(json.as_object(), json, "an object")? {
        let field = find_field(descriptor, name).ok_or_else(|| EncodeError::unknown_field(name))?;
        if !is_unset(&field, member, json) {
            let written = set(&mut message, &field, member, times).or_else(|error| {
                let other = cells::respell(member).ok_or_else(|| error.clone())?;
                let written = set(&mut message, &field, &other, times);
                written.map_err(|it| if it.path.is_empty() { error } else { it })
            });
            written.map_err(|it| it.within(name))?;
        }
    }
    let missing = descriptor
        .fields()
        .find(|it| it.is_required() && !message.has_field(it));
    match missing {
        Some(field) => Err(EncodeError::new("it is required").within(field.name())),
        None => Ok(message),
    }
}

fn find_field(message: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    let exact = message.get_field_by_name(name);
    exact
        .or_else(|| message.get_field_by_json_name(name))
        .or_else(|| {
            let fields: Vec<_> = message.fields().collect();
            let at = cells::find_field(name, fields.iter().map(FieldDescriptor::name))?;
            fields.into_iter().nth(at)
        })
}

/// Returns whether a member leaves its field unset. A number that cannot be absent would be read as
/// 0, so it needs a value.
fn is_unset(field: &FieldDescriptor, member: &Json, object: &Json) -> bool {
    let kind = field.kind();
    let is_other = |name: &str| kind.as_message().is_none_or(|it| it.full_name() != name);
    let is_rival = |it: FieldDescriptor| it != *field && object.get(it.name()).is_some();
    let has_rival = (field.containing_oneof()).is_some_and(|it| it.fields().any(is_rival));
    let is_text = matches!(kind, Kind::String | Kind::Bytes) || !is_other(ANY_TEXT);
    let can_be_absent = match is_text {
        // Each row has a cell for each field of a oneof.
        true => field.is_list() || (has_rival && member == ""),
        false => field.supports_presence() || field.is_list() || field.is_map(),
    };
    is_other(ANY_JSON) && (member.is_null() || (can_be_absent && cells::is_missing(member)))
}

fn set(
    message: &mut DynamicMessage,
    field: &FieldDescriptor,
    json: &Json,
    times: &Times,
) -> Result<()> {
    if let Some(oneof) = field.containing_oneof()
        && let Some(other) = oneof.fields().find(|it| message.has_field(it))
    {
        return Err(EncodeError::new(format_args!(
            "it excludes the field {}",
            other.name()
        )));
    }
    let kind = field.kind();
    let value = if let Some(entry) = kind.as_message().filter(|_| field.is_map()) {
        let mut entries = HashMap::new();
        for (name, member) in expect(json.as_object(), json, "an object")? {
            let text = Json::from(name.as_str());
            let key = single(&text, &entry.map_entry_key_field().kind(), times)?.into_map_key();
            let value = single(member, &entry.map_entry_value_field().kind(), times);
            entries.insert(
                expect(key, &text, "a key")?,
                value.map_err(|it| it.within(name))?,
            );
        }
        Value::Map(entries)
    } else if field.is_list() {
        let items = expect(json.as_array(), json, "an array of JSON")?.iter();
        Value::List(
            items
                .map(|it| single(it, &kind, times))
                .collect::<Result<_>>()?,
        )
    } else {
        single(json, &kind, times)?
    };
    message
        .try_set_field(field, value)
        .map_err(EncodeError::new)
}

fn single(json: &Json, kind: &Kind, times: &Times) -> Result<Value> {
    Ok(match kind {
        Kind::Bool => Value::Bool(parse(json, "true or false")?),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
            Value::I32(parse(json, "an integer of 32 bits")?)
        }
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
            Value::I64(parse(json, "an integer of 64 bits")?)
        }
        Kind::Uint32 | Kind::Fixed32 => Value::U32(parse(json, "an unsigned integer of 32 bits")?),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(parse(json, "an unsigned integer of 64 bits")?),
        Kind::Float => Value::F32(float(json)?),
        Kind::Double => Value::F64(parse(json, "a number")?),
        Kind::String => Value::String(expect(json.as_str(), json, "text")?.to_owned()),
        Kind::Bytes => Value::Bytes(base64(json)?.into()),
        Kind::Enum(values) => match json.as_str().and_then(|it| values.get_value_by_name(it)) {
            Some(value) => Value::EnumNumber(value.number()),
            None => Value::EnumNumber(parse(json, "a value of the enum")?),
        },
        Kind::Message(descriptor) => {
            let expanded = expand(json, descriptor, times)?;
            Value::Message(fields(
                expanded.as_ref().unwrap_or(json),
                descriptor,
                times,
            )?)
        }
    })
}

/// Returns the fields of a well-known message that is given in its simpler form.
fn expand(json: &Json, descriptor: &MessageDescriptor, times: &Times) -> Result<Option<Json>> {
    // A schema can define its own message with such a name, which may contain itself.
    let file = descriptor.parent_file();
    let is_built_in = ["google/", "confluent/"]
        .iter()
        .any(|it| file.name().starts_with(it));
    let Some(known) = WellKnown::of(descriptor).filter(|_| is_built_in) else {
        return Ok(None);
    };
    Ok(Some(match (known, descriptor.name(), json) {
        (WellKnown::Json, "Struct", _) => json!({"fields": json}),
        (WellKnown::Json, "ListValue", _) => json!({"values": json}),
        (WellKnown::Json, _, Json::Null) => json!({"null_value": 0}),
        (WellKnown::Json, _, Json::Bool(_)) => json!({"bool_value": json}),
        (WellKnown::Json, _, Json::Number(_)) => json!({"number_value": json}),
        (WellKnown::Json, _, Json::String(_)) => json!({"string_value": json}),
        (WellKnown::Json, _, Json::Array(_)) => json!({"list_value": json}),
        (WellKnown::Json, _, Json::Object(_)) => json!({"struct_value": json}),
        (_, _, Json::Object(_)) => return Ok(None),
        (WellKnown::Wrapper, ..) => json!({"value": json}),
        (WellKnown::Timestamp, ..) => {
            let time = times.instant(json)?;
            json!({"seconds": time.timestamp(), "nanos": time.timestamp_subsec_nanos()})
        }
        (WellKnown::Decimal, ..) => {
            let (units, scale) = decimal(json)?.into_bigint_and_scale();
            json!({"value": BASE64_STANDARD.encode(units.to_signed_bytes_be()), "scale": scale})
        }
    }))
}

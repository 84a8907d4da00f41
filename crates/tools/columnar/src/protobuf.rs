//! Converts the types of Protobuf messages to column types.

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use quipu_decode::{ProtobufMessage, WellKnown};

use crate::{
    schema::Scalar,
    shape::{MAX_EXPANDED_FIELDS, Members, Shape},
};

/// Holds every unsigned integer of 64 bits.
const UNSIGNED: Scalar = Scalar::Decimal {
    precision: 20,
    scale: 0,
};

/// Adds the fields of a message to the members of a table.
pub(crate) fn describe(message: &ProtobufMessage, members: &mut Members) {
    let mut walk = Walk {
        parents: Vec::new(),
        fields_left: MAX_EXPANDED_FIELDS,
    };
    walk.message(members, message.descriptor(), 0);
}

/// Adds the types of fields to shapes.
struct Walk {
    /// The messages that contain the current one.
    parents: Vec<MessageDescriptor>,
    fields_left: usize,
}

impl Walk {
    fn message(&mut self, members: &mut Members, message: &MessageDescriptor, depth: usize) {
        self.parents.push(message.clone());
        self.fields_left = self.fields_left.saturating_sub(message.fields().len());
        for field in message.fields() {
            if let Some(shape) = members.entry(field.name()) {
                self.field(shape, &field, depth);
            }
        }
        self.parents.pop();
    }

    fn field(&mut self, shape: &mut Shape, field: &FieldDescriptor, depth: usize) {
        if field.is_map() {
            shape.add_scalar(Scalar::Json);
        } else if !field.is_list() {
            self.value(shape, &field.kind(), depth);
        } else if let Some(item) = shape.add_list(depth) {
            self.value(item, &field.kind(), depth + 1);
        }
    }

    fn value(&mut self, shape: &mut Shape, kind: &Kind, depth: usize) {
        match kind {
            Kind::Message(message)
                if WellKnown::of(message).is_none()
                    && self.fields_left > 0
                    && !self.parents.contains(message) =>
            {
                if let Some(members) = shape.add_object(depth) {
                    self.message(members, message, depth + 1);
                }
            }
            other => shape.add_scalar(scalar_type(other)),
        }
    }
}

fn scalar_type(kind: &Kind) -> Scalar {
    match kind {
        Kind::Bool => Scalar::Boolean,
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 | Kind::Uint32 | Kind::Fixed32 => {
            Scalar::Integer
        }
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Scalar::Integer,
        Kind::Uint64 | Kind::Fixed64 => UNSIGNED,
        Kind::Float | Kind::Double => Scalar::Float,
        Kind::String | Kind::Enum(_) => Scalar::String,
        Kind::Bytes => Scalar::Bytes,
        Kind::Message(message) => match (
            WellKnown::of(message),
            message.get_field(1).map(|it| it.kind()),
        ) {
            (Some(WellKnown::Timestamp), _) => Scalar::Timestamp,
            // Each value has its own scale.
            (Some(WellKnown::Decimal), _) => Scalar::String,
            (Some(WellKnown::Wrapper), Some(inner)) if inner.as_message().is_none() => {
                scalar_type(&inner)
            }
            _ => Scalar::Json,
        },
    }
}

//! The outline of a Protobuf message.

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::{Field, MAX_DEPTH, MAX_EXPANDED_FIELDS, Outline, Record};
use crate::protobuf::{WellKnown, default_json};

/// Holds every unsigned integer of 64 bits.
const UNSIGNED: Outline = Outline::Decimal {
    precision: 20,
    scale: 0,
};

pub(crate) fn outline(message: &MessageDescriptor) -> Outline {
    let mut walk = Walk {
        parents: Vec::new(),
        fields_left: MAX_EXPANDED_FIELDS,
    };
    walk.message(message, 1)
}

struct Walk {
    /// The messages that contain the current one.
    parents: Vec<MessageDescriptor>,
    fields_left: usize,
}

impl Walk {
    fn message(&mut self, message: &MessageDescriptor, depth: usize) -> Outline {
        self.parents.push(message.clone());
        self.fields_left = self.fields_left.saturating_sub(message.fields().len());
        let fields = message.fields().map(|field| Field {
            number: Some(field.number()),
            default: default_json(&field),
            ..Field::new(field.name(), self.field(&field, depth))
        });
        let fields = fields.collect();
        self.parents.pop();
        let name = message.full_name().to_owned();
        Outline::Record(Record { name, fields })
    }

    fn field(&mut self, field: &FieldDescriptor, depth: usize) -> Outline {
        if field.is_map() {
            Outline::Json
        } else if field.is_list() {
            Outline::List(Box::new(self.value(&field.kind(), depth + 1)))
        } else {
            self.value(&field.kind(), depth)
        }
    }

    fn value(&mut self, kind: &Kind, depth: usize) -> Outline {
        match kind {
            Kind::Message(message)
                if WellKnown::of(message).is_none()
                    && self.fields_left > 0
                    && depth < MAX_DEPTH
                    && !self.parents.contains(message) =>
            {
                self.message(message, depth + 1)
            }
            other => scalar(other),
        }
    }
}

fn scalar(kind: &Kind) -> Outline {
    match kind {
        Kind::Bool => Outline::Boolean,
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 | Kind::Uint32 | Kind::Fixed32 => {
            Outline::Integer
        }
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Outline::Integer,
        Kind::Uint64 | Kind::Fixed64 => UNSIGNED,
        Kind::Float | Kind::Double => Outline::Float,
        Kind::String | Kind::Enum(_) => Outline::Text,
        Kind::Bytes => Outline::Bytes,
        Kind::Message(message) => match (
            WellKnown::of(message),
            message.get_field(1).map(|it| it.kind()),
        ) {
            (Some(WellKnown::Timestamp), _) => Outline::Timestamp,
            (Some(WellKnown::Decimal), _) => Outline::Digits,
            (Some(WellKnown::Wrapper), Some(inner)) if inner.as_message().is_none() => {
                scalar(&inner)
            }
            _ => Outline::Json,
        },
    }
}

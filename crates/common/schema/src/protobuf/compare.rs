//! The rules for changes of Protobuf messages. Fields correspond by their numbers.

use std::collections::HashMap;

use protox::prost_reflect::{Cardinality, FieldDescriptor, Kind, MessageDescriptor};

use super::model::Model;
use crate::proof::{Examined, Incompatibility, Proof, Roles};

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Goal {
    Files,
    /// The positions of the reader's and the writer's message.
    Messages(usize, usize),
}

pub(crate) fn compare(reader: &Model, writer: &Model, roles: Roles) -> Vec<Incompatibility> {
    let rules = Rules {
        reader: Messages::of(reader),
        writer: Messages::of(writer),
        roles,
    };
    Proof::search("", Goal::Files, &mut |proof, goal| match goal {
        Goal::Files => rules.files(proof, reader, writer),
        Goal::Messages(read, written) => {
            rules.messages(proof, &rules.reader.all[read], &rules.writer.all[written])
        }
    })
}

/// The messages of a schema and its imports.
struct Messages {
    all: Vec<MessageDescriptor>,
    positions: HashMap<String, usize>,
}

impl Messages {
    fn of(model: &Model) -> Self {
        let all: Vec<_> = model.file.parent_pool().all_messages().collect();
        let positions = all
            .iter()
            .map(|it| it.full_name().to_owned())
            .zip(0..)
            .collect();
        Self { all, positions }
    }
}

struct Rules {
    reader: Messages,
    writer: Messages,
    roles: Roles,
}

impl Rules {
    fn goal(&self, read: &MessageDescriptor, written: &MessageDescriptor) -> Goal {
        Goal::Messages(
            self.reader.positions[read.full_name()],
            self.writer.positions[written.full_name()],
        )
    }

    /// A value can have any message of the writer's file. Deserializers find it by its full name.
    fn files(&self, proof: &mut Proof<Goal>, reader: &Model, writer: &Model) -> Examined {
        let package = writer.file.package_name();
        if reader.file.package_name() != package {
            let [read, written] =
                [reader, writer].map(|it| format!("{:?}", it.file.package_name()));
            return proof.refuse(
                "",
                "PACKAGE_CHANGED",
                &self.roles.contrast("the package", &read, &written),
            );
        }
        for written in writer.messages() {
            let name = written.full_name()[package.len()..].trim_start_matches('.');
            match reader
                .file
                .parent_pool()
                .get_message_by_name(written.full_name())
            {
                Some(read) => proof.require(name, self.goal(&read, &written))?,
                None => proof.refuse(name, "MESSAGE_REMOVED", &self.roles.lacks(&"the message"))?,
            }
        }
        Ok(())
    }

    fn messages(
        &self,
        proof: &mut Proof<Goal>,
        read: &MessageDescriptor,
        written: &MessageDescriptor,
    ) -> Examined {
        let is_required = |it: &FieldDescriptor| it.cardinality() == Cardinality::Required;
        for field in read.fields() {
            proof.work.spend(field.full_name().len())?;
            let source = written.get_field(field.number());
            if is_required(&field) && !source.as_ref().is_some_and(is_required) {
                let message = format!("only {} requires the field", self.roles.reader);
                proof.refuse(field.name(), "REQUIRED_FIELD_ADDED", &message)?;
            }
            if let Some(source) = source {
                self.fields(proof, &field, &source)?;
            }
        }
        for field in written.fields().filter(is_required) {
            if read.get_field(field.number()).is_none() {
                let message = self.roles.lacks(&"the required field");
                proof.refuse(field.name(), "REQUIRED_FIELD_REMOVED", &message)?;
            }
        }
        self.oneofs(proof, read, written)
    }

    fn fields(
        &self,
        proof: &mut Proof<Goal>,
        read: &FieldDescriptor,
        written: &FieldDescriptor,
    ) -> Examined {
        let rule = match (read.kind(), written.kind()) {
            _ if read.is_group() != written.is_group() => "FIELD_KIND_CHANGED",
            (Kind::Message(target), Kind::Message(source)) => {
                // The entry of a map is named after its field, which can be renamed.
                if target.full_name() == source.full_name() || read.is_map() || written.is_map() {
                    return proof.require(read.name(), self.goal(&target, &source));
                }
                "FIELD_NAMED_TYPE_CHANGED"
            }
            (Kind::Message(_), _) | (_, Kind::Message(_)) => "FIELD_KIND_CHANGED",
            (target, source) if encoding(&target) != encoding(&source) => {
                "FIELD_SCALAR_KIND_CHANGED"
            }
            (Kind::String | Kind::Bytes, _) => return Ok(()),
            // A list of numbers can be packed, which a single number never is.
            _ if written.is_list() != read.is_list() => "FIELD_NUMERIC_LABEL_CHANGED",
            _ => return Ok(()),
        };
        let subject = format!("the type of field {}", read.number());
        proof.refuse(
            read.name(),
            rule,
            &self
                .roles
                .contrast(&subject, &describe(read), &describe(written)),
        )
    }

    fn oneofs(
        &self,
        proof: &mut Proof<Goal>,
        read: &MessageDescriptor,
        written: &MessageDescriptor,
    ) -> Examined {
        let Roles { reader, writer } = self.roles;
        for oneof in read.oneofs().filter(|it| !it.is_synthetic()) {
            let mut sources = oneof
                .fields()
                .filter_map(|it| written.get_field(it.number()));
            let Some(first) = sources.next() else {
                continue;
            };
            let origin = first.containing_oneof();
            if let Some(other) =
                sources.find(|it| origin.is_none() || it.containing_oneof() != origin)
            {
                let (first, other) = (first.name(), other.name());
                let message = format!(
                    "{writer} can set both {first} and {other}, but {reader} keeps only one"
                );
                proof.refuse(oneof.name(), "MULTIPLE_FIELDS_MOVED_TO_ONEOF", &message)?;
            }
        }
        for oneof in written.oneofs() {
            proof
                .work
                .spend(oneof.fields().len() * size_of::<FieldDescriptor>())?;
            let mut kept = oneof.fields().filter_map(|it| read.get_field(it.number()));
            if !kept.any(|it| it.containing_oneof().is_some_and(|it| !it.is_synthetic())) {
                continue;
            }
            for field in oneof
                .fields()
                .filter(|it| read.get_field(it.number()).is_none())
            {
                let message = format!(
                    "{reader} lacks the field, and would read the oneof {} as not set",
                    oneof.name()
                );
                proof.refuse(field.name(), "ONEOF_FIELD_REMOVED", &message)?;
            }
        }
        Ok(())
    }
}

/// Returns one type for all that can read each other's values.
fn encoding(kind: &Kind) -> Kind {
    match kind {
        Kind::Int32 | Kind::Uint32 | Kind::Uint64 | Kind::Bool | Kind::Enum(_) => Kind::Int64,
        Kind::Sint32 => Kind::Sint64,
        Kind::Sfixed32 => Kind::Fixed32,
        Kind::Sfixed64 => Kind::Fixed64,
        Kind::String => Kind::Bytes,
        other => other.clone(),
    }
}

fn describe(field: &FieldDescriptor) -> String {
    let label = if field.is_list() { "repeated " } else { "" };
    let group = if field.is_group() { "group " } else { "" };
    if field.is_map() {
        "map".into()
    } else {
        format!("{label}{group}{:?}", field.kind())
    }
}

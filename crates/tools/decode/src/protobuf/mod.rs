//! Finds the types of Protobuf values in compiled schemas.

mod json;
mod size;

use std::error::Error;

use base64::{Engine, prelude::BASE64_STANDARD};
use prost_reflect::{
    DynamicMessage, FileDescriptor, MessageDescriptor,
    prost::{Message, encoding::decode_varint},
    prost_types::{FileDescriptorProto, FileDescriptorSet},
};
use quipu_schema::{file_with_messages, link_files};

pub(crate) use self::json::{WellKnown, default_json};
use crate::expected::Expected;

/// A registry gives a schema no name that its references could not have too.
const ROOT_FILE: &str = "the schema";
/// The most names of messages that an error lists.
const MAX_LISTED_MESSAGES: usize = 10;

/// The error for bytes that are not a usable Protobuf schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidProtobufSchema(String);

/// A compiled `.proto` file from a registry.
#[derive(Debug)]
pub struct ProtobufFile(FileDescriptorProto);

impl ProtobufFile {
    /// Takes the Base64 of a `FileDescriptorProto`. Returns `None` for other text, such as source.
    pub fn from_base64(text: &str) -> Option<Self> {
        let bytes = BASE64_STANDARD.decode(text).ok()?;
        FileDescriptorProto::decode(&bytes[..]).ok().map(Self)
    }
}

/// The messages of a registered schema. The header of a value selects one of them.
#[derive(Clone, Debug)]
pub struct ProtobufSchema(FileDescriptor);

impl ProtobufSchema {
    /// Joins a file with the files that it imports. Each reference has the name of its import.
    ///
    /// # Errors
    /// Returns an error if a file is invalid or a type is not defined.
    pub fn new(
        root: ProtobufFile,
        references: Vec<(String, ProtobufFile)>,
    ) -> Result<Self, InvalidProtobufSchema> {
        let mut files = Vec::new();
        for (name, ProtobufFile(mut file)) in
            [(ROOT_FILE.into(), root)].into_iter().chain(references)
        {
            file.name = Some(name);
            files.push(file);
        }
        let name = file_with_messages(&files, ROOT_FILE).to_owned();
        let file = link_files(files)
            .map_err(InvalidProtobufSchema)?
            .get_file_by_name(&name);
        let missing = || InvalidProtobufSchema(format!("the import {name:?} is missing"));
        file.map(Self).ok_or_else(missing)
    }

    /// Splits the data after a schema's id into its type and the message.
    pub(crate) fn select<'a>(&self, data: &'a [u8]) -> Result<(ProtobufMessage, &'a [u8]), String> {
        let first = || self.0.messages().next().filter(|_| lacks_path(data));
        select(&self.0, data)
            .or_else(|| Some((ProtobufMessage(first()?), data)))
            .ok_or_else(|| "its header names no message of the schema".to_owned())
    }
}

/// The data begins with the length of a path, and the position of a message at each level of
/// nesting. All are varints in ZigZag form. An empty path means the first message.
fn select<'a>(file: &FileDescriptor, mut data: &'a [u8]) -> Option<(ProtobufMessage, &'a [u8])> {
    let mut next = || {
        let number = decode_varint(&mut data).ok()?;
        usize::try_from(number / 2)
            .ok()
            .filter(|_| number.is_multiple_of(2))
    };
    let length = next()?;
    let mut message = file.messages().nth(if length == 0 { 0 } else { next()? })?;
    for _ in 1..length {
        let child = message.child_messages().nth(next()?)?;
        message = child;
    }
    Some((ProtobufMessage(message), data))
}

/// KafkaJS's registry client writes the message right after the id. The key of a field is at least
/// 8, so it resembles only a path through four or more levels.
fn lacks_path(mut data: &[u8]) -> bool {
    let is_key = |key: u64| key >= 8 && matches!(key % 8, 0 | 1 | 2 | 5);
    data.is_empty() || decode_varint(&mut data).is_ok_and(is_key)
}

/// The type with which Protobuf values were written.
#[derive(Clone, Debug)]
pub struct ProtobufMessage(MessageDescriptor);

impl ProtobufMessage {
    /// Finds a message in a `FileDescriptorSet`. Its name needs no package if that is unambiguous.
    /// Without a name, the files that no other file imports must define exactly one message.
    ///
    /// # Errors
    /// Returns an error if the set is invalid, or if no single message matches.
    pub fn find(descriptor_set: &[u8], name: Option<&str>) -> Result<Self, InvalidProtobufSchema> {
        let set = FileDescriptorSet::decode(descriptor_set).ok();
        let Some(FileDescriptorSet { file: files }) = set.filter(|it| !it.file.is_empty()) else {
            return Err(InvalidProtobufSchema(
                "it is not a descriptor set: create one with `protoc --include_imports --descriptor_set_out=FILE NAME.proto`".into(),
            ));
        };
        let pool = link_files(files).map_err(InvalidProtobufSchema)?;
        let is_imported = |file: &FileDescriptor| {
            pool.files()
                .any(|it| it.dependencies().any(|it| it == *file))
        };
        let mut offered = Vec::new();
        for file in pool.files().filter(|file| !is_imported(file)) {
            offered.extend(file.messages());
        }
        let matching = match name.map(|name| (name, pool.get_message_by_name(name))) {
            None => offered.clone(),
            Some((_, Some(message))) => vec![message],
            Some((name, None)) => pool.all_messages().filter(|it| it.name() == name).collect(),
        };
        let (problem, choices) = match (&matching[..], name) {
            ([message], _) => return Ok(Self(message.clone())),
            ([], Some(name)) => (format!("it has no message {name:?}"), &offered),
            ([], None) => return Err(InvalidProtobufSchema("it has no message".into())),
            _ => ("several messages are possible".to_owned(), &matching),
        };
        let choices = choices.iter().take(MAX_LISTED_MESSAGES);
        let choices: Vec<_> = choices.map(MessageDescriptor::full_name).collect();
        Err(InvalidProtobufSchema(format!(
            "{problem}: name the message of the values, such as {}",
            choices.join(" or ")
        )))
    }

    /// Returns the description of the fields.
    pub fn descriptor(&self) -> &MessageDescriptor {
        &self.0
    }

    /// Returns the message in the data after a schema's id. A value of another type often has
    /// fields with the same numbers, and would be misread.
    pub(crate) fn strip_path<'a>(&self, data: &'a [u8]) -> Result<&'a [u8], String> {
        match select(&self.0.parent_file(), data) {
            Some((named, data)) if named.0 == self.0 => Ok(data),
            None if lacks_path(data) => Ok(data),
            _ => Err(format!(
                "its header names another message than {}",
                self.0.full_name()
            )),
        }
    }

    /// Appends a value to `out` as a JSON object.
    pub(crate) fn to_json(
        &self,
        data: &[u8],
        expected: &Expected,
        out: &mut Vec<u8>,
    ) -> Result<(), Box<dyn Error>> {
        size::check(&self.0, data)?;
        json::write_fields(
            out,
            &DynamicMessage::decode(self.0.clone(), data)?,
            expected,
        )
    }
}

//! The messages of a Protobuf schema. A record names its message by a position, which a compatible
//! version of the schema can change.

use std::any::type_name;

use base64::prelude::{BASE64_STANDARD, Engine};
use prost::Message as _;
use prost_types::{DescriptorProto, FileDescriptorProto};

use super::is_same_name;

#[derive(Debug)]
pub(super) struct Messages(Vec<Message>);

#[derive(Debug)]
struct Message {
    path: Vec<u32>,
    name: String,
    full_name: String,
}

impl Messages {
    /// Reads source, or a descriptor in Base64.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let file = match BASE64_STANDARD.decode(text.trim()) {
            Ok(bytes) => FileDescriptorProto::decode(&bytes[..]).map_err(|it| it.to_string())?,
            Err(_) => protox_parse::parse("schema.proto", text).map_err(|it| it.to_string())?,
        };
        let mut messages = Self(Vec::new());
        messages.add(&file.message_type, &[], file.package());
        Ok(messages)
    }

    fn add(&mut self, messages: &[DescriptorProto], parent: &[u32], scope: &str) {
        for (position, message) in (0..).zip(messages) {
            if message.options.as_ref().is_some_and(|it| it.map_entry()) {
                continue;
            }
            let name = message.name().to_owned();
            let full_name = match scope {
                "" => name.clone(),
                _ => format!("{scope}.{name}"),
            };
            let path = [parent, &[position]].concat();
            self.add(&message.nested_type, &path, &full_name);
            self.0.push(Message {
                path,
                name,
                full_name,
            });
        }
    }

    fn at(&self, path: &[u32]) -> Option<&Message> {
        self.0.iter().find(|it| it.path == path)
    }

    pub(super) fn name(&self, path: &[u32]) -> Option<&str> {
        self.at(path).map(|it| it.full_name.as_str())
    }

    /// Fails if the type `M` has the name of another message than that at `path`.
    pub(super) fn require<M>(&self, path: &[u32]) -> Result<(), String> {
        let own = type_name::<M>().trim_end_matches('>').rsplit("::").next();
        let is_own = |it: &&Message| own.is_some_and(|own| is_same_name(own, &it.name));
        match (self.at(path), self.0.iter().find(is_own)) {
            (Some(found), Some(own)) if !is_own(&found) => Err(format!(
                "the path {path:?} names the message {}, and {} has the path {:?}",
                found.full_name, own.full_name, own.path
            )),
            _ => Ok(()),
        }
    }
}

//! Chooses the decoder for a topic.

use std::{collections::HashMap, sync::Arc};

use quipu_decode::{Decoder, ProtobufMessage};

use crate::{api::Registry, values::ValueDecoder};

/// The sources of the schemas of all topics.
#[derive(Debug, Default)]
pub struct Schemas {
    /// The registry for the topics that have no message.
    pub registry: Option<Arc<Registry>>,
    /// The message of the values, by topic.
    pub messages: HashMap<String, ProtobufMessage>,
}

impl Schemas {
    /// Returns `None` if the records of this topic are not decoded.
    pub fn decoder(&self, topic: &str) -> Option<ValueDecoder> {
        match self.messages.get(topic) {
            Some(message) => Some(Decoder::Protobuf(message.clone()).into()),
            None => self.registry.clone().map(Into::into),
        }
    }
}

//! Decodes the records whose schema is known.

use quipu_client::StoredRecord;
use quipu_registry::ValueDecoder;

use crate::visit::Visit;

/// The decoding for one request.
#[derive(Debug, Default)]
pub(crate) struct Decoding {
    decoder: Option<ValueDecoder>,
    /// The error of the registry. It is not asked again, so that a page waits for it only once.
    failure: Option<String>,
}

impl Decoding {
    pub(crate) fn new(visit: &Visit, topic: &str) -> Self {
        let schemas = visit.console.config.registry.as_ref();
        Self {
            decoder: schemas.and_then(|it| it.decoder(topic)),
            failure: None,
        }
    }

    /// Replaces Avro and Protobuf with JSON. Returns the reason if the value cannot be decoded.
    pub(crate) async fn apply(&mut self, record: &mut StoredRecord) -> Option<String> {
        match self.decoder.as_mut()?.convert(record).await {
            Ok(problem) => problem.map(|error| error.to_string()),
            Err(error) => {
                self.decoder = None;
                self.failure = Some(format!("{error:#}"));
                self.failure.clone()
            }
        }
    }

    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }
}

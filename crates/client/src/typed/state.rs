//! Reads and writes the values of the state of a worker.

use std::fmt::Display;

use crate::{DecodeError, State};

impl State {
    /// Decodes the value of a key from JSON. This needs the feature `json`.
    ///
    /// # Errors
    /// Returns an error if the value is not a `T`.
    #[cfg(feature = "json")]
    pub fn json<T: serde::de::DeserializeOwned>(
        &self,
        key: &str,
    ) -> Result<Option<T>, DecodeError> {
        self.decode(key, "the expected JSON", serde_json::from_slice)
    }

    /// Sets the value of a key to the JSON of `value`. This needs the feature `json`.
    ///
    /// # Errors
    /// Returns an error if JSON cannot represent the value, such as a map whose keys are structs.
    #[cfg(feature = "json")]
    pub fn set_json(
        &mut self,
        key: &str,
        value: &(impl serde::Serialize + ?Sized),
    ) -> crate::Result<()> {
        super::write::to_json(value).map(|json| self.set(key, json))
    }

    /// Decodes the value of a key as a Protobuf message. This needs the feature `protobuf`.
    ///
    /// # Errors
    /// Returns an error if the value is not an `M`.
    #[cfg(feature = "protobuf")]
    pub fn protobuf<M: prost::Message + Default>(
        &self,
        key: &str,
    ) -> Result<Option<M>, DecodeError> {
        self.decode(key, "the expected Protobuf message", M::decode)
    }

    /// Sets the value of a key to a Protobuf message. This needs the feature `protobuf`.
    #[cfg(feature = "protobuf")]
    pub fn set_protobuf(&mut self, key: &str, message: &impl prost::Message) {
        self.set(key, message.encode_to_vec());
    }

    fn decode<'a, T, E: Display>(
        &'a self,
        key: &str,
        format: &str,
        decoder: impl FnOnce(&'a [u8]) -> Result<T, E>,
    ) -> Result<Option<T>, DecodeError> {
        let failed = |it| DecodeError::new(format_args!("the state of {key:?}"), format, it);
        self.get(key).map(decoder).transpose().map_err(failed)
    }
}

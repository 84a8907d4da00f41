//! Reads Avro as the types of a program.
//!
//! The library decodes the bytes. Its own way from there to serde takes the branches of a union by
//! their positions, and its resolution guesses them from the values. Both change the meaning of old
//! records, so [`datum`] resolves a value by the specification, and [`typed`] matches it by names.

mod datum;
mod history;
mod schema;
#[cfg(test)]
mod tests;
mod typed;
mod written;

use serde::de::DeserializeOwned;

use self::datum::Resolution;
pub(super) use self::{history::History, schema::Avro};

impl Avro {
    /// Reads data of this schema as the `reader` expects it. `history` supplies what `T` has beyond
    /// that.
    pub(super) fn read<T: DeserializeOwned>(
        &self,
        data: &[u8],
        reader: &Self,
        history: &History,
    ) -> Result<T, String> {
        let value = self.decode(data)?;
        let resolution = Resolution {
            writer: self,
            reader,
        };
        typed::read(&resolution.of(&value, &self.root, &reader.root)?, history)
    }
}

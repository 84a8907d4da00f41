//! The schema registry of the cluster. `docs/schemas.md` is its guide.
//!
//! [`SchemaRegistry`] registers and finds schemas. The feature `schemas` adds `SchemaWriter` and
//! `SchemaReader`, which use the same bytes as Confluent's serializers.

#[cfg(feature = "schemas")]
mod avro;
#[cfg(feature = "schemas")]
mod codec;
#[cfg(feature = "schemas")]
mod messages;
#[cfg(feature = "schemas")]
mod reader;
mod registry;
mod schema;
#[cfg(feature = "schemas")]
mod writer;

#[cfg(feature = "schemas")]
pub use self::{
    reader::{Framed, SchemaReader},
    writer::SchemaWriter,
};
pub use self::{
    registry::{SchemaRegistry, SchemaSettings},
    schema::{Schema, SchemaFormat, SchemaReference, SchemaVersion},
};

/// Compares a name of a schema with one of Rust, where `order_paid` is written `OrderPaid`.
#[cfg(feature = "schemas")]
fn is_same_name(one: &str, other: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        let letters = name.bytes().filter(|it| *it != b'_');
        letters.map(|it| it.to_ascii_lowercase())
    }
    letters(one).eq(letters(other))
}

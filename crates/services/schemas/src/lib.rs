//! The schema registry. `docs/internals/schemas.md` describes it.
//!
//! Every node runs this part, because any node can lead a topic that requires known schemas. Start
//! at [`Schemas`].
#![forbid(unsafe_code)]

mod catalog;
mod entries;
mod error;
mod follower;
mod ids;
mod metrics;
mod plan;
mod queries;
mod registration;
mod registry;
mod schemas;
mod settings;
mod source;
mod spellings;
#[cfg(test)]
mod tests;
mod validation;

pub use entries::MAX_SUBJECT_BYTES;
pub use error::{SchemaCode, SchemaError};
pub use follower::Follower;
pub use metrics::SchemaMetrics;
pub use schemas::{Schemas, SchemasService};

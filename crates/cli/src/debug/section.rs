//! The parts of a bundle.

use anyhow::Result;
use futures::future::LocalBoxFuture;
use quipu_model::TimestampMs;
use serde_json::Value;

/// The name of a part, and the request for its contents.
pub(super) type Section<'a> = (&'static str, LocalBoxFuture<'a, Result<Value>>);

/// Builds an object from the named fields of a struct.
macro_rules! fields {
    ($from:expr; $($field:ident),+) => {
        serde_json::json!({ $(stringify!($field): $from.$field),+ })
    };
}
pub(super) use fields;

pub(super) fn time(ms: i64) -> Value {
    TimestampMs::new(ms).to_rfc3339().into()
}

//! This crate has no code. Its manifest selects the features that only one of the two programs
//! needs, and both depend on it.
//!
//! Cargo compiles a crate again for each set of features, and then each crate that uses it. With
//! equal features, a build of the exporter reuses the crates of the broker. No library may depend
//! on this crate, because its users would get the features too.
#![forbid(unsafe_code)]

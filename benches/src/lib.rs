//! The inputs that the micro-benchmarks share.
#![forbid(unsafe_code)]

pub mod batches;

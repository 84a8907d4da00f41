//! Tests of the codec for record batches.
#![allow(clippy::unwrap_used, reason = "helpers of tests panic as tests do")]

mod batch;
mod fixture;
mod golden;
mod retain;

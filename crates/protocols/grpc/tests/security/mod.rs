//! Tests of a node that encrypts, authenticates and authorizes.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod access;
mod calls;
mod connecting;
mod features;
mod fixture;
mod matrix;
mod methods;
mod patterns;
mod push;
mod revocation;
mod visibility;

//! The parts that the four architectures share.
#![allow(dead_code, reason = "no example uses all parts")]

pub(crate) mod delivery;
pub(crate) mod json;
pub(crate) mod launch;
pub(crate) mod machine;
pub(crate) mod provider;

use std::fmt::Display;

/// Prints one line of the trace.
pub(crate) fn trace(role: &str, text: impl Display) {
    println!("{role:<13}{text}");
}

//! Operates secure nodes through the command line, as `docs/security.md` describes it.
#![allow(
    clippy::disallowed_methods,
    reason = "the tests examine real processes from outside"
)]

mod access;
mod certificates;
mod load;
mod migration;
mod single_node;
mod site;

//! Tests of transactions in a log. They are here because they need the manual compactor.

mod bounds;
mod files;
mod guarantees;
mod model;
mod random;
mod replica;

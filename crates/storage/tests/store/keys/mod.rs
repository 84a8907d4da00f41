//! Tests of searches by key. Whatever happens to the log or the index, they equal a scan.

mod costs;
mod files;
mod harness;
mod random;
mod records;

//! Tests the transaction coordinator, and the offsets that transactions store in groups.
#![cfg(test)]

mod end;
mod harness;
mod init;
mod limits;
mod offsets;
mod search;
mod timers;

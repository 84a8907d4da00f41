//! Tests of compaction against a model. Readers must always see the same newest record of each key.

mod changed_policy;
mod crash_points;
mod guarantees;
mod harness;
mod interruptions;
mod manual_compactor;
mod property;
mod recollection;
mod repair;
mod transactions;
mod uploads;

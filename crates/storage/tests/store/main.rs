//! Tests of the store's public API on a faulty disk: acknowledged data is either returned correctly
//! or reported as damaged.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod bad_sectors;
mod checkpoints;
mod compaction;
mod damage;
mod directories;
mod erasure;
mod failing_disk;
mod full_disk;
mod history;
mod inspect;
mod keys;
mod lazy_writer;
mod log_model;
mod log_transfer;
mod missing_directory;
mod old_entries;
mod open;
mod own_segments;
mod partitions;
mod reference_choice;
mod references;
mod repair;
mod replace;
mod salvage;
mod scrub;
mod summaries;
mod support;
mod tail;
mod time;
mod truncation;
mod unreplayed;
mod watched_disk;

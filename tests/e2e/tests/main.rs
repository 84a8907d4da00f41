//! The end-to-end tests. They form one program, because each program compiles the client again and
//! because only the tests of one program wait at the same time.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "the tests examine real processes and files, and fail by panicking"
)]

mod bit_flips;
mod broker;
mod cluster;
mod cluster_status;
mod cluster_view;
mod command_line;
mod compatibility;
mod corruption_repair;
mod crate_dependencies;
mod groups;
mod kafka_port;
mod keyspace;
mod limits;
mod manifests;
mod monitoring;
mod offsets_in_database;
mod operations;
mod patient;
mod patterns;
mod plans;
mod push;
mod queue_commands;
mod queue_failover;
mod quorum_loss;
mod quotas;
mod readme;
mod reads;
mod rebalance;
mod recreated_topic;
mod roles;
mod schemas;
mod security;
mod sqs;
mod testing;
mod version;
mod worker;
mod writer;

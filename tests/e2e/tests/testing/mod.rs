//! Tests with the brokers that users start in their own tests.

mod cluster;
mod consumer_statistics;
mod ephemeral;
mod guide;
mod installed;
mod queue_stream;

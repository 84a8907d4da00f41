//! No name disappears unnoticed, and the data of each release opens. See `tests/compatibility`.

mod cluster;
mod data;
mod grpc;
mod metrics;
mod migrations;
mod registry;
mod routes;
mod steps;

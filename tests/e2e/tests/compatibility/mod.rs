//! Whatever a release offered stays, and its data opens. See `tests/compatibility`.

mod data;
mod grpc;
mod metrics;
mod registry;
mod routes;

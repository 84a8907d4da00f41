//! The gRPC API of `proto/quipu/v1`. Each call is translated for a
//! [`Session`](quipu_broker::api::Session) of the broker.
//!
//! The entry point is [`serve`]. Pass it to [`Broker::start`](quipu_broker::Broker::start).
#![forbid(unsafe_code)]

mod access_service;
mod addresses;
mod admin_service;
mod amqp_service;
mod bundle;
mod cluster_id_check;
mod convert;
mod dead_letters_service;
mod decoded;
mod fetch_body;
mod groups_service;
mod handover;
mod log_service;
mod member_stream;
mod metered;
mod mirrors_service;
mod monitor_service;
mod operations_service;
mod plans_service;
mod polls;
mod produce;
mod produce_body;
mod produce_stream;
mod queue_service;
mod receive_stream;
mod records_service;
mod repairs_service;
mod schemas_service;
mod server;
mod session;
mod settlements;
mod throttle;
mod tokens;
mod transactions_service;

pub use server::serve;

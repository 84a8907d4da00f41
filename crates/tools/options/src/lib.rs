//! The parts of the command line that the programs `quipu` and `quipu-export` share.
//!
//! `quipu` parses and documents all commands. It passes `export` and `consume --format arrow` to
//! `quipu-export`, which parses the same arguments again.
#![forbid(unsafe_code)]

mod catalog;
mod cluster_registry;
pub mod connect;
mod decode;
pub mod exit;
mod export;
pub mod files;
mod log;
mod login;
mod option_order;
pub mod profile;
mod read;
mod secrets;
pub mod terminal;

pub use catalog::CatalogArgs;
pub use cluster_registry::cluster_registry;
pub use decode::{Decode, DecodeArgs};
pub use export::{ExportArgs, ExportFormat};
pub use log::LogArgs;
pub use login::LoginArgs;
pub use option_order::AnyOrder;
pub use read::{
    CompletenessArgs, ReadArgs, Selector, TimeRange, explain_read_error, open_transaction_warning,
    select_partitions, warn_of_open_transactions,
};
pub use secrets::with_password;

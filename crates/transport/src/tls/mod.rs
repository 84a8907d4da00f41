//! The certificates of a node: their files, their verification and their replacement.

mod certificates;
mod config;
mod download;
mod files;
mod generation;
mod trust;

pub(crate) use certificates::Certificates;
pub use config::{Alpn, TlsConfig, TlsMode};
pub use download::{DownloadError, download};
pub use files::TlsError;
pub(crate) use trust::{Role, server_name};

//! The certificates of a node: their files, their verification and their replacement. Also the
//! connections of a node to servers outside the cluster.

mod certificates;
mod config;
mod destination;
mod download;
mod endpoint;
mod files;
mod generation;
mod outside;
mod pins;
mod trust;
mod url;

pub(crate) use certificates::Certificates;
pub use config::{Alpn, TlsConfig, TlsMode};
pub use destination::RefusedDestination;
pub use download::{DownloadError, download};
pub use endpoint::{HttpEndpoint, Posted, RequestError};
pub use files::TlsError;
pub(crate) use generation::{Holder, Purpose};
pub use outside::OutsideTls;
pub(crate) use trust::{Role, server_name};
pub use url::{HttpUrl, InvalidUrl};

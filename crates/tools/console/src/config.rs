//! The settings of a console.

use std::sync::Arc;

use http::StatusCode;
use quipu_client::ClientConfig;
use quipu_resolver::Schemas;

use crate::error::{Error, Result};

/// The settings of a console.
#[derive(Clone, Debug)]
pub struct ConsoleConfig {
    pub mode: Mode,
    /// The connection to the cluster. It must have no credentials and no client certificate.
    pub cluster: ClientConfig,
    /// The accepted names in the `Host` header, besides `localhost` and IP addresses. Ports are
    /// ignored.
    pub hosts: Vec<String>,
    /// The link from a record to its trace. The trace id replaces `{id}`.
    pub trace_url: Option<String>,
    /// The sources of the schemas with which pages and searches decode records.
    pub registry: Option<Arc<Schemas>>,
}

/// The features of a console. Each mode includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// Names, settings and figures.
    Status,
    /// The contents of records and dead letters.
    Read,
    /// Changes.
    Full,
}

impl ConsoleConfig {
    /// Returns whether another registry or a file has the schemas of a topic.
    pub(crate) fn has_own_schemas(&self, topic: &str) -> bool {
        self.registry
            .as_ref()
            .is_some_and(|it| it.decoder(topic).is_some())
    }

    pub(crate) fn require(&self, mode: Mode) -> Result<()> {
        let message = match mode {
            _ if self.mode >= mode => return Ok(()),
            Mode::Full => "this console allows no changes: start the node with --console full",
            _ => "this console shows no records: start the node with --console read",
        };
        Err(Error::new(StatusCode::FORBIDDEN, message))
    }
}

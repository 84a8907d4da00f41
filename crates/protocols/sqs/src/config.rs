//! The configuration of the listener.

use std::{fmt, str::FromStr, time::Duration};

/// The configuration of an SQS listener.
#[derive(Clone, Debug)]
pub struct SqsConfig {
    /// The maximum number of connections. One client address may use half of them.
    pub max_connections: usize,
    /// The time limit for a client to send the body of a request. The same limit applies from a
    /// response to the headers of the next request.
    pub client_timeout: Duration,
    /// The key with which clients must sign requests. Without it, signatures are not checked.
    /// A secure node ignores it and uses the access keys of its users.
    pub access_key: Option<AccessKey>,
}

impl Default for SqsConfig {
    fn default() -> Self {
        Self {
            max_connections: 4096,
            client_timeout: Duration::from_secs(60),
            access_key: None,
        }
    }
}

/// The credentials of clients, parsed from `ID:SECRET`.
#[derive(Clone)]
pub struct AccessKey {
    pub(crate) id: String,
    pub(crate) secret: String,
}

impl FromStr for AccessKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_id = |id: &str| !id.is_empty() && !id.contains(['/', ',', ' ']);
        match text.split_once(':') {
            Some((id, secret)) if is_id(id) && !secret.is_empty() => Ok(Self {
                id: id.to_owned(),
                secret: secret.to_owned(),
            }),
            _ => Err("the key is invalid: use ID:SECRET, with no slash, comma or space in the id"),
        }
    }
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessKey")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

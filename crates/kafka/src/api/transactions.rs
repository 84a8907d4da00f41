//! Rejection of transactions. Clients report it as an authorization failure, so the broker logs the
//! actual reason.

use tokio::time::Instant;

use crate::{client::Client, error::ErrorCode, log_limit::LogLimit};

/// Clients usually restart immediately after the rejection, so the log is limited.
static REFUSALS: LogLimit = LogLimit::new();

/// Rejects a transactional id. All clients treat the returned error as fatal. Logs the client that
/// sent the request.
pub(crate) fn refuse(client: &Client, transactional_id: &str) -> ErrorCode {
    if REFUSALS.allows(Instant::now()) {
        let (peer, client_id) = (client.peer, client.session.client_id());
        tracing::warn!(%peer, client_id = &*client_id, transactional_id, "a client requires transactions, which are not supported: remove transactional.id from its configuration");
    }
    ErrorCode::TransactionalIdAuthorizationFailed
}

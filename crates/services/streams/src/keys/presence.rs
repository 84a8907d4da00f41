//! Tells the leader of a new stream whether a value has its key.

use std::sync::Arc;

use quipu_keyspace::{Command, DueJobs, Reply, Request, Step};
use quipu_metadata::{BrokerError, Reason};
use quipu_proto::peer::v1::{KeyCall, KeyItem, key_call::Action};

use crate::operations::{Operation, Target, unknown_operation};

/// The reply of `PTTL` for a missing key.
const MISSING: i64 = -2;

/// The reply has one item.
impl Operation for KeyCall {
    type Reply = Vec<KeyItem>;

    async fn perform(self, at: Target<'_>) -> Result<Vec<KeyItem>, BrokerError> {
        let (Some(Action::Read(false)), [key]) = (self.action, &self.keys[..]) else {
            return Err(unknown_operation());
        };
        let refusal = |text: String| BrokerError::new(Reason::InvalidRequest, text);
        let command = Command::new(0, vec!["pttl".into(), key.clone()]);
        let request = Arc::new(Request {
            origin: at.streams.keys.numbers.for_read(),
            steps: vec![Step::Command(command.map_err(|it| refusal(it.0))?)],
            is_worker: false,
            due: DueJobs::default(),
        });
        let ttl_ms = match at.streams.execute_here(request, None).await?.replies.pop() {
            Some(Reply::Integer(MISSING)) => None,
            Some(Reply::Integer(ms)) => Some(ms),
            Some(Reply::Error(text)) => return Err(refusal(text)),
            _ => return Err(unknown_operation()),
        };
        Ok(vec![KeyItem { ttl_ms }])
    }
}

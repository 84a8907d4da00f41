//! Checks that quiesced groups send no messages, and that they wake up when the node of their
//! leader is lost.

use std::time::Duration;

use quipu_model::{NodeId, PartitionKey};

use super::{Check, violated};

/// The time for which no message may be sent.
pub(crate) const SILENCE_DURATION: Duration = Duration::from_secs(3);
/// The maximum time until a quiesced group has a new leader after its leader was lost.
pub(crate) const WAKE_TIMEOUT: Duration = Duration::from_secs(8);

pub(crate) fn check_silent(messages: u64) -> Check {
    if messages == 0 {
        return Ok(());
    }
    let detail = format!("{messages} messages were sent although all groups were idle");
    violated("silent", detail)
}

pub(crate) fn check_asleep(key: PartitionKey, awake: Option<NodeId>) -> Check {
    awake.map_or(Ok(()), |node| {
        violated(
            "asleep",
            format!("the idle replica of {key} on node {node} keeps its instance"),
        )
    })
}

pub(crate) fn check_wakes(key: PartitionKey, lost: NodeId, leads: bool, state: &str) -> Check {
    if leads {
        return Ok(());
    }
    let seconds = WAKE_TIMEOUT.as_secs();
    violated(
        "wake-up",
        format!(
            "{key} was quiesced and has no leader {seconds} s after node {lost} was lost: {state}"
        ),
    )
}

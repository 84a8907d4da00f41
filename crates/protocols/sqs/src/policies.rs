//! The attributes `Policy` and `RedriveAllowPolicy`, as far as they forbid something.

use serde_json::Value;

use crate::{
    error::{Code, Result, invalid},
    params::Params,
    queue::Queue,
    wire::decode_json,
};

const MAX_SOURCES: usize = 10;

/// Refuses a policy that denies access. Only ACLs decide, so it would protect nothing.
pub(crate) fn check_access_policy(text: &str) -> Result<()> {
    let policy = decode_json(text.as_bytes())?;
    let statements = match &policy["Statement"] {
        Value::Array(many) => many.as_slice(),
        one => std::slice::from_ref(one),
    };
    let mut effects = statements.iter().filter_map(|it| it["Effect"].as_str());
    match effects.any(|it| it.eq_ignore_ascii_case("Deny")) {
        true => Err(Code::InvalidAttributeValue.error(
            "the Policy denies access, but only ACLs do that here: remove the statement, and use `quipu acl deny`",
        )),
        false => Ok(()),
    }
}

/// Returns the names of the queues that a `RedriveAllowPolicy` admits, or `None` for all.
pub(crate) fn allowed_sources(text: &str) -> Result<Option<Vec<String>>> {
    let policy = decode_json(text.as_bytes())?;
    let arns = Params(&policy).text_list("sourceQueueArns")?;
    let names = arns.iter().filter_map(|it| it.rsplit(':').next());
    match (Params(&policy).text("redrivePermission")?, arns.len()) {
        (Some("allowAll"), 0) => Ok(None),
        (Some("denyAll"), 0) | (Some("byQueue"), 1..=MAX_SOURCES) => {
            Ok(Some(names.map(str::to_owned).collect()))
        }
        _ => Err(invalid(format!(
            "RedriveAllowPolicy is invalid: use the redrivePermission allowAll or denyAll, or byQueue with 1 to {MAX_SOURCES} sourceQueueArns"
        ))),
    }
}

/// Checks that a queue may send its dead letters to `target`.
pub(crate) fn check_source(target: &Queue, source: &str) -> Result<()> {
    // Release 0.6 has stored this policy without a check.
    let policy = target.label("RedriveAllowPolicy");
    match policy.and_then(|it| allowed_sources(it).ok()?) {
        Some(allowed) if !allowed.iter().any(|it| it == source) => Err(invalid(format!(
            "queue {} takes no dead letters of {source}: change its RedriveAllowPolicy",
            target.name()
        ))),
        _ => Ok(()),
    }
}

//! Returns the plans of changes, and applies them.

use axum::response::Response;
use bytes::Bytes;
use quipu_client::{Change, Plan};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{parse_body, reply};
use crate::{
    error::{Error, Result},
    visit::Visit,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Confirmation {
    token: String,
}

pub(super) fn to_json(plan: &Plan) -> Value {
    json!({
        "effect": plan.effect(),
        "details": plan.details(),
        "losses": plan.losses(),
        "records": plan.records(),
        "bytes": plan.bytes(),
        "token": plan.token(),
    })
}

/// Returns the plan of a change if the request has `dry_run=true`.
pub(super) async fn dry_run(visit: &Visit, change: &Change) -> Result<Option<Response>> {
    visit.params.accept_only(&["dry_run"])?;
    if !visit.params.flag("dry_run")? {
        return Ok(None);
    }
    let plan = visit.client().plans().prepare(change).await?;
    reply(json!({ "plan": to_json(&plan) })).map(Some)
}

/// Tells the caller of a refused change how to confirm it.
pub(super) fn with_advice(error: impl Into<Error>) -> Error {
    let mut error = error.into();
    if error.needs_plan {
        error.message += ": repeat the request with dry_run=true, and post the token of its plan to /api/v1/plans";
    }
    error
}

pub(super) async fn apply(visit: Visit, body: Bytes) -> Result<Response> {
    visit.params.accept_only(&[])?;
    let plan: Plan = parse_body::<Confirmation>(&body)?.token.parse()?;
    let applied = visit.client().plans().apply(&plan).await?;
    reply(json!({ "records": applied.records, "earlier": applied.earlier }))
}

//! The rules that all batch actions share.

use serde_json::{Value, json};

use crate::{
    error::{Code, Result},
    params::{IDENTIFIER_RULE, Params, is_identifier},
};

const MAX_ENTRIES: usize = 10;

/// Returns the entries of a batch after checking their number and their ids.
pub(super) fn entries(params: Params<'_>) -> Result<Vec<Params<'_>>> {
    let entries = params.list("Entries")?;
    let count = entries.len();
    if !(1..=MAX_ENTRIES).contains(&count) {
        let code = if count == 0 {
            Code::EmptyBatchRequest
        } else {
            Code::TooManyEntriesInBatchRequest
        };
        return Err(code.error(format!(
            "the batch has {count} entries: send 1 to {MAX_ENTRIES}"
        )));
    }
    let mut ids = Vec::new();
    for entry in &entries {
        let id = entry
            .text("Id")?
            .filter(|id| is_identifier(id))
            .ok_or_else(|| {
                Code::InvalidBatchEntryId
                    .error(format!("an entry id is invalid: {IDENTIFIER_RULE}"))
            })?;
        if ids.contains(&id) {
            return Err(Code::BatchEntryIdsNotDistinct.error(format!(
                "several entries have the id {id}: use distinct ids"
            )));
        }
        ids.push(id);
    }
    Ok(entries)
}

/// Builds the response from one result for each entry.
pub(super) fn response(entries: &[Params<'_>], results: Vec<Result<Value>>) -> Result<Value> {
    // SDKs retry a failed request, but not a failed entry.
    if let Some(Err(error)) = results.first()
        && results
            .iter()
            .all(|it| it.as_ref().is_err_and(|it| !it.code.is_sender_fault()))
    {
        return Err(error.clone());
    }
    let (mut successful, mut failed) = (Vec::new(), Vec::new());
    for (entry, result) in entries.iter().zip(results) {
        let id = entry.required("Id")?;
        match result {
            Ok(mut fields) => {
                fields["Id"] = id.into();
                successful.push(fields);
            }
            Err(error) => failed.push(json!({
                "Id": id,
                "SenderFault": error.code.is_sender_fault(),
                "Code": error.code.query_name(),
                "Message": error.message,
            })),
        }
    }
    Ok(json!({"Successful": successful, "Failed": failed}))
}

/// Returns the result of an action that was performed as a batch of one entry.
pub(super) fn single(mut results: Vec<Result<Value>>) -> Result<Value> {
    results
        .pop()
        .ok_or_else(|| Code::InternalFailure.error("the action has no result"))?
}

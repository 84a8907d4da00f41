//! `AddPermission` and `RemovePermission`. They edit the attribute `Policy`, which grants
//! nothing.

use serde_json::{Value, json};

use super::settings;
use crate::{
    error::{Code, Result, invalid, missing},
    params::{IDENTIFIER_RULE, Params, is_identifier},
    queue::{Caller, Queue},
    rights::Rights,
    wire::decode_json,
};

const MAX_ACTIONS: usize = 7;
const GRANTABLE: [&str; 9] = [
    "*",
    "ChangeMessageVisibility",
    "DeleteMessage",
    "GetQueueAttributes",
    "GetQueueUrl",
    "ListDeadLetterSourceQueues",
    "PurgeQueue",
    "ReceiveMessage",
    "SendMessage",
];

pub(super) async fn add(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let (queue, label) = (
        caller.queue(params, Rights::CONFIGURE)?,
        params.required("Label")?,
    );
    let (actions, accounts) = (actions(params)?, params.text_list("AWSAccountIds")?);
    if accounts.is_empty() {
        return Err(invalid("AWSAccountIds is empty: name an account"));
    }
    if !is_identifier(label) {
        return Err(invalid(format!("the label is invalid: {IDENTIFIER_RULE}")));
    }
    let statement = json!({
        "Sid": label,
        "Effect": "Allow",
        "Principal": {"AWS": one_or_many(&accounts, |it| format!("arn:aws:iam::{it}:root"))},
        "Action": one_or_many(&actions, |it| format!("SQS:{it}")),
        "Resource": caller.arn(queue.name()),
    });
    edit_statements(caller, &queue, |statements| {
        if statements.iter().any(|it| it["Sid"] == label) {
            return Err(invalid(format!(
                "permission {label} exists: remove it first"
            )));
        }
        statements.push(statement);
        Ok(())
    })
    .await
}

pub(super) async fn remove(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let (queue, label) = (
        caller.queue(params, Rights::CONFIGURE)?,
        params.required("Label")?,
    );
    edit_statements(caller, &queue, |statements| {
        let index = statements.iter().position(|it| it["Sid"] == label);
        statements.remove(
            index.ok_or_else(|| invalid(format!("permission {label:.80} does not exist")))?,
        );
        Ok(())
    })
    .await
}

fn actions(params: Params<'_>) -> Result<Vec<&str>> {
    let actions = params.text_list("Actions")?;
    if actions.len() > MAX_ACTIONS {
        return Err(Code::OverLimit.error(format!(
            "a permission may have at most {MAX_ACTIONS} actions"
        )));
    }
    match actions.iter().find(|it| !GRANTABLE.contains(it)) {
        Some(action) => Err(invalid(format!(
            "the action {action:.80} cannot be granted"
        ))),
        None if actions.is_empty() => Err(missing("Actions")),
        None => Ok(actions),
    }
}

fn one_or_many(items: &[&str], format: impl Fn(&str) -> String) -> Value {
    match items {
        [one] => format(one).into(),
        many => many.iter().map(|it| format(it)).collect(),
    }
}

async fn edit_statements(
    caller: &Caller,
    queue: &Queue,
    edit: impl FnOnce(&mut Vec<Value>) -> Result<()>,
) -> Result<Value> {
    let mut policy = match queue.label("Policy") {
        Some(text) => decode_json(text.as_bytes())?,
        None => {
            json!({"Version": "2012-10-17", "Id": caller.arn(queue.name()) + "/SQSDefaultPolicy"})
        }
    };
    let mut statements = match policy["Statement"].take() {
        Value::Null => Vec::new(),
        Value::Array(many) => many,
        one => vec![one],
    };
    edit(&mut statements)?;
    policy["Statement"] = statements.into();
    settings::change(
        caller,
        queue,
        [("Policy", policy.to_string().as_str())].into(),
    )
    .await
}

//! Checks each action against the table in `docs/authorization.md`.

use std::collections::BTreeMap;

use quipu_broker::Enforcement;
use quipu_model::acl::{Operation, ResourceType};
use serde_json::{Value, json};

use super::{
    MOVER, SENDER, arn, denied,
    node::{Node, with_node},
    slow_move,
};

fn documented_rights() -> BTreeMap<&'static str, Vec<(ResourceType, Operation)>> {
    let page = include_str!("../../../../../docs/authorization.md");
    let lines = page.split_once("## SQS actions").unwrap().1.lines();
    let rows = lines.skip_while(|it| !it.starts_with("|---")).skip(1);
    let mut table = BTreeMap::new();
    for row in rows.take_while(|it| it.starts_with('|')) {
        let cells: Vec<Vec<_>> = row
            .split('|')
            .map(|it| it.trim().split_terminator(", ").collect())
            .collect();
        let mut rights = Vec::new();
        for (resource, names) in [
            (ResourceType::Topic, &cells[2]),
            (ResourceType::Group, &cells[3]),
        ] {
            for name in names {
                let found = Operation::VALUES
                    .into_iter()
                    .find(|it| format!("{it:?}") == *name);
                rights.push((resource, found.unwrap()));
            }
        }
        table.extend(cells[1].iter().map(|action| (*action, rights.clone())));
    }
    table
}

#[test]
fn table_has_every_action() {
    let dispatch = include_str!("../../../../../crates/protocols/sqs/src/actions.rs")
        .split_once("fn perform")
        .unwrap()
        .1;
    let literals = dispatch.split('"').skip(1).step_by(2);
    let mut served: Vec<_> = literals.filter(|it| !it.contains(' ')).collect();
    served.sort_unstable();
    assert_eq!(served, Vec::from_iter(documented_rights().into_keys()));
}

/// Returns parameters that all actions accept.
fn params(queue: &str) -> Value {
    json!({
        "QueueName": queue, "QueueUrl": queue, "SourceArn": arn(queue),
        "TaskHandle": format!("{queue}:0"), "MessageBody": "m", "VisibilityTimeout": 600,
        "AttributeNames": ["All"], "Attributes": {"VisibilityTimeout": "5"}, "Id": "1",
        "Tags": {"a": "b"}, "TagKeys": ["a"], "Label": "a", "Actions": ["*"], "AWSAccountIds": ["1"],
    })
}

/// Prepares a queue with the name of the action, so that the action can succeed.
async fn prepare(node: &Node, action: &str) -> Value {
    let mut params = params(action);
    match action {
        "CreateQueue" => {}
        "StartMessageMoveTask" => node.create_source(action, 1).await,
        "CancelMessageMoveTask" => {
            node.create_source(action, 30).await;
            node.create_queue("to", 0).await;
            // The task belongs to another user, so that it outlives the changes of rights.
            node.allow("bob", action, MOVER).await;
            node.allow("bob", "to", SENDER).await;
            let task = node
                .call("bob", "StartMessageMoveTask", &slow_move(action))
                .await;
            params["TaskHandle"] = task.unwrap()["TaskHandle"].take();
        }
        _ => {
            node.create_queue(action, 1).await;
            let received = node.call("admin", "ReceiveMessage", &params).await;
            params["ReceiptHandle"] = received.unwrap()["Messages"][0]["ReceiptHandle"].take();
        }
    }
    if action == "RemovePermission" {
        node.call("admin", "AddPermission", &params).await.unwrap();
    }
    params["Entries"] = json!([params]);
    params
}

#[tokio::test]
async fn documented_rights_are_necessary_and_sufficient() {
    with_node(Enforcement::Enforce, async |node| {
        let on_cluster = [(ResourceType::Cluster, Operation::Alter)];
        node.allow("ada", quipu_model::acl::CLUSTER_NAME, &on_cluster)
            .await;
        for (action, rights) in documented_rights() {
            node.endpoint
                .rejects(action, json!({}), "MissingAuthenticationToken")
                .await;
            if action != "ListQueues" {
                assert_eq!(
                    node.call("ada", action, &params("unknown")).await,
                    denied(),
                    "{action}"
                );
            }
            let params = prepare(&node, action).await;
            for index in 0..rights.len() {
                let mut weaker = rights.clone();
                let (resource, operation) = weaker.remove(index);
                if operation != Operation::Describe {
                    weaker.push((resource, Operation::Describe));
                }
                node.allow("ada", action, &weaker).await;
                assert_eq!(
                    node.call("ada", action, &params).await,
                    denied(),
                    "{action} {weaker:?}"
                );
                let exists = node.admin.topics().describe_topic(action).is_ok();
                assert_eq!(exists, action != "CreateQueue", "{action} {weaker:?}");
            }
            node.allow("ada", action, &rights).await;
            let response = node.call("ada", action, &params).await.expect(action);
            assert!(response["Failed"][0].is_null(), "{action}: {response}");
        }
    })
    .await;
}

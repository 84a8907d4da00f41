//! Authentication and authorization on a secure node.

mod matrix;
mod node;

use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};
use quipu_broker::{
    Enforcement::{Enforce, Log},
    api::AlterClusterConfigRequest,
};
use quipu_model::acl::{
    Operation::{self, All, AlterConfigs, Read, Write},
    ResourceType::{self, Group, Topic},
};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use self::node::with_node;
use super::{TIMEOUT, assert_code};
use crate::limits::stalls::{receives, send_from};

const SENDER: &[(ResourceType, Operation)] = &[(Topic, Write)];
const MOVER: &[(ResourceType, Operation)] = &[(Topic, Read), (Group, Read), (Group, AlterConfigs)];

fn denied() -> Result<Value, String> {
    Err("AccessDeniedException".to_owned())
}

fn arn(queue: &str) -> String {
    format!("arn:aws:sqs:r:1:{queue}")
}

fn slow_move(source: &str) -> Value {
    json!({"SourceArn": arn(source), "DestinationArn": arn("to"), "MaxNumberOfMessagesPerSecond": 1})
}

#[tokio::test]
async fn log_mode_serves_clients_without_a_key() {
    with_node(Log, async |node| {
        let params = json!({"QueueName": "q"});
        let unsigned = node.endpoint.call("CreateQueue", params.clone()).await;
        assert_eq!(
            node.call("nobody", "GetQueueUrl", &params).await,
            Ok(unsigned)
        );
        node.set_key("bob", "another secret access key").await;
        let wrong = node.call("bob", "GetQueueUrl", &params).await;
        assert_eq!(wrong.unwrap_err(), "SignatureDoesNotMatch");
    })
    .await;
}

#[tokio::test]
async fn unknown_users_and_wrong_signatures_get_the_same_error() {
    with_node(Enforce, async |node| {
        node.set_key("bob", "another secret access key").await;
        for (user, body) in [("nobody", "{}"), ("bob", "{}"), ("ada", "{ }")] {
            let headers = node.sign(user, "ListQueues", "{}");
            assert_code(
                &node.endpoint.post(&headers, body).await,
                "SignatureDoesNotMatch",
            );
        }
    })
    .await;
}

#[tokio::test]
async fn request_does_not_inherit_the_user_of_its_connection() {
    with_node(Enforce, async |node| {
        let request = |headers: &str| {
            format!("POST / HTTP/1.1\r\nHost: h\r\n{headers}Content-Length: 2\r\n\r\n{{}}")
        };
        let requests =
            request(&node.sign("admin", "ListQueues", "{}")) + &request("Connection: close\r\n");
        let responses = node.endpoint.raw(&requests).await;
        assert!(responses.starts_with("HTTP/1.1 200"), "{responses}");
        assert_code(&responses, "MissingAuthenticationToken");
    })
    .await;
}

#[tokio::test]
async fn unverified_bodies_have_their_own_limit() {
    with_node(Enforce, async |node| {
        node.create_queue("q", 0).await;
        let (headers, part) = (node.sign("nobody", "SendMessage", ""), "x".repeat(3 << 20));
        let request = format!("POST / HTTP/1.1\r\n{headers}Content-Length: 4194304\r\n\r\n{part}");
        let mut stalled: FuturesUnordered<_> =
            (0..12).map(|_| node.endpoint.raw(&request)).collect();
        assert!(stalled.next().await.unwrap().contains("RequestThrottled"));
        let message = json!({"QueueUrl": "q", "MessageBody": "m"});
        node.call("admin", "SendMessage", &message).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn unverified_bodies_of_one_address_leave_memory_for_others() {
    with_node(Enforce, async |node| {
        node.create_queue("q", 0).await;
        let (headers, part) = (node.sign("nobody", "SendMessage", ""), "x".repeat(3 << 20));
        let request = format!("POST / HTTP/1.1\r\n{headers}Content-Length: 4194304\r\n\r\n{part}");
        // A refusal can reset the connection before the client has sent its part.
        let stall = async || {
            if let Ok(mut stream) = send_from(2, node.endpoint.0, request.as_bytes()).await {
                receives(&mut stream, b"RequestThrottled").await;
            }
        };
        let mut stalled: FuturesUnordered<_> = (0..40).map(|_| stall()).collect();
        stalled.next().await;
        let message = json!({"QueueUrl": "q", "MessageBody": "m".repeat(900_000)});
        node.call("admin", "SendMessage", &message).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn hidden_queues_are_not_listed_and_get_no_dead_letters() {
    with_node(Enforce, async |node| {
        let redrive = |from: &str, to| {
            let policy = json!({"deadLetterTargetArn": arn(to), "maxReceiveCount": 1});
            json!({"QueueUrl": from, "Attributes": {"RedrivePolicy": policy.to_string()}})
        };
        for name in ["hidden", "own", "readable", "writable"] {
            node.create_queue(name, 0).await;
        }
        node.allow("ada", "own", &[(Topic, All), (Group, All)])
            .await;
        node.allow("ada", "readable", MOVER).await;
        node.allow("ada", "writable", SENDER).await;
        let listed = node.call("ada", "ListQueues", &json!({})).await.unwrap();
        let urls = ["own", "readable", "writable"].map(|it| format!("http://h/123456789012/{it}"));
        assert_eq!(listed["QueueUrls"], json!(urls));

        node.call("admin", "SetQueueAttributes", &redrive("hidden", "own"))
            .await
            .unwrap();
        let sources = node
            .call(
                "ada",
                "ListDeadLetterSourceQueues",
                &json!({"QueueUrl": "own"}),
            )
            .await;
        assert_eq!(sources, Ok(json!({"queueUrls": []})));
        for (to, expected) in [
            ("hidden", denied()),
            ("readable", denied()),
            ("writable", Ok(json!({}))),
        ] {
            assert_eq!(
                node.call("ada", "SetQueueAttributes", &redrive("own", to))
                    .await,
                expected
            );
        }
    })
    .await;
}

#[tokio::test]
async fn move_task_belongs_to_its_user_and_fails_without_its_rights() {
    with_node(Enforce, async |node| {
        node.create_source("from", 30).await;
        node.create_queue("to", 0).await;
        for user in ["ada", "bob"] {
            node.allow(user, "from", MOVER).await;
        }
        let params = slow_move("from");
        assert_eq!(
            node.call("ada", "StartMessageMoveTask", &params).await,
            denied()
        );
        node.allow("ada", "to", SENDER).await;
        let handle = node
            .call("ada", "StartMessageMoveTask", &params)
            .await
            .unwrap();
        let task = async |user| {
            node.call(user, "ListMessageMoveTasks", &params)
                .await
                .unwrap()["Results"][0]
                .clone()
        };
        assert_eq!(task("bob").await, Value::Null);
        let cancelled = node.call("bob", "CancelMessageMoveTask", &handle).await;
        assert_eq!(cancelled.unwrap_err(), "ResourceNotFoundException");
        assert_eq!(task("admin").await["Status"], "RUNNING");

        node.allow("ada", "to", &[]).await;
        let failing = async {
            while task("ada").await["Status"] != "FAILED" {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(TIMEOUT, failing).await.unwrap();
        assert!(
            task("ada").await["FailureReason"]
                .to_string()
                .contains("not authorized")
        );
    })
    .await;
}

#[tokio::test]
async fn another_server_continues_a_move_task_with_the_key_of_its_user() {
    with_node(Enforce, async |node| {
        node.create_source("from", 1).await;
        node.create_queue("to", 0).await;
        node.allow("ada", "from", MOVER).await;
        node.allow("ada", "to", SENDER).await;
        let params = slow_move("from");
        node.call("ada", "StartMessageMoveTask", &params)
            .await
            .unwrap();
        let ending = async {
            loop {
                let listed = node.call("ada", "ListMessageMoveTasks", &params).await;
                match listed.unwrap()["Results"][0].take() {
                    task if task["Status"] != "RUNNING" => break task,
                    _ => sleep(Duration::from_millis(50)).await,
                }
            }
        };
        // A second server looks like the node after a restart, and takes the task at once.
        let port = quipu_broker::api::Port::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let task = tokio::select! {
            () = quipu_sqs::serve(port, node.api.clone(), Default::default()) => unreachable!(),
            task = timeout(TIMEOUT, ending) => task.unwrap(),
        };
        assert_eq!(task["Status"], "COMPLETED", "{task}");
        let count = "ApproximateNumberOfMessages";
        let request = json!({"QueueUrl": "to", "AttributeNames": [count]});
        let counted = node.call("admin", "GetQueueAttributes", &request).await;
        assert_eq!(counted.unwrap()["Attributes"][count], "10");
    })
    .await;
}

#[tokio::test]
async fn new_queue_ignores_the_default_number_of_partitions() {
    with_node(Enforce, async |node| {
        let set = [("num.partitions".to_owned(), "6".to_owned())].into();
        let alter = AlterClusterConfigRequest {
            set,
            ..AlterClusterConfigRequest::default()
        };
        node.admin.operations().alter_config(alter).await.unwrap();
        node.create_queue("jobs", 0).await;
        let topics = node.admin.topics().list().unwrap();
        let jobs = topics.iter().find(|it| it.name.as_str() == "jobs").unwrap();
        assert_eq!(jobs.assignments.len(), 1);
    })
    .await;
}

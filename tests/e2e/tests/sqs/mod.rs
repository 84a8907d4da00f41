//! Sends requests that no SDK would send, and requests that the node must refuse.

mod access;
mod fifo;
mod moves;
mod options;
mod retention;
mod running;

use std::{net::SocketAddr, time::Duration};

use quipu_sqs::SqsConfig;
use quipu_testing::TestNode;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

const TIMEOUT: Duration = Duration::from_secs(50);

struct Endpoint(SocketAddr);

async fn with_node(config: SqsConfig, test: impl AsyncFnOnce(Endpoint)) {
    let anywhere = "127.0.0.1:0".parse().unwrap();
    let listener = quipu_broker::api::Port::bind(anywhere).unwrap();
    let endpoint = Endpoint(listener.address());
    let mut broker = TestNode::start(|_| {}).await.unwrap();
    broker.attach(|api| quipu_sqs::serve(listener, api, config));
    test(endpoint).await;
    broker.shutdown().await.unwrap();
}

async fn with_queue(test: impl AsyncFnOnce(Endpoint)) {
    with_node(SqsConfig::default(), async |node| {
        node.call("CreateQueue", json!({"QueueName": "q"})).await;
        test(node).await;
    })
    .await;
}

impl Endpoint {
    /// Returns all that the server sends before it closes the connection.
    async fn raw(&self, request: &str) -> String {
        let mut stream = TcpStream::connect(self.0).await.unwrap();
        let mut response = Vec::new();
        // The server resets the connection if it rejects a request early.
        let _ = stream.write_all(request.as_bytes()).await;
        let _ = timeout(TIMEOUT, stream.read_to_end(&mut response))
            .await
            .unwrap();
        String::from_utf8(response).unwrap()
    }

    async fn post(&self, headers: &str, body: &str) -> String {
        let head = format!(
            "Host: h\r\nConnection: close\r\nContent-Length: {}",
            body.len()
        );
        self.raw(&format!("POST / HTTP/1.1\r\n{headers}{head}\r\n\r\n{body}"))
            .await
    }

    /// Performs an action on the queue `q`.
    async fn call(&self, action: &str, params: Value) -> Value {
        self.call_on("q", action, params).await
    }

    async fn call_on(&self, queue: &str, action: &str, mut params: Value) -> Value {
        params["QueueUrl"] = queue.into();
        let response = self.post(&target(action), &params.to_string()).await;
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    }

    async fn rejects(&self, action: &str, params: Value, code: &str) {
        let response = self.call(action, params.clone()).await;
        assert_eq!(
            response["__type"],
            format!("com.amazonaws.sqs#{code}"),
            "{params}"
        );
    }
}

fn target(action: &str) -> String {
    format!("X-Amz-Target: AmazonSQS.{action}\r\n")
}

#[track_caller]
fn assert_code(response: &str, code: &str) {
    assert!(response.contains(&format!("{code};Sender")), "{response}");
}

#[tokio::test]
async fn malformed_bodies_are_rejected() {
    with_node(SqsConfig::default(), async |node| {
        let wide = json!({"a": vec![0; 100_000]}).to_string();
        for body in ["", "[]", "{", &r#"{"a":"#.repeat(900), &wide] {
            assert_code(
                &node.post(&target("ListQueues"), body).await,
                "SerializationException",
            );
        }
        for body in [
            "a=%ff",
            "a=1&a.b=2",
            "Tag.1.Value=1",
            &"a.".repeat(100_000),
            &"a&".repeat(100_000),
        ] {
            assert_code(&node.post("", body).await, "MalformedQueryString");
        }
        assert_code(&node.post("", "").await, "MissingParameter");
        let response = node.post("", "Action=<%00>").await;
        assert_code(&response, "InvalidAction");
        assert!(response.contains("&lt;\u{fffd}&gt;"), "{response}");
    })
    .await;
}

#[tokio::test]
async fn invalid_messages_are_not_stored() {
    with_queue(async |node| {
        let attribute = |name: &str, data_type| json!({name: {"DataType": data_type, "StringValue": "?", "BinaryValue": "?"}});
        for (name, value) in [
            ("MessageBody", json!(7)),
            ("DelaySeconds", json!(-1)),
            ("DelaySeconds", json!(u64::MAX)),
            ("MessageGroupId", json!("a b")),
            ("MessageAttributes", json!([])),
            ("MessageAttributes", attribute("a", "Number")),
            ("MessageAttributes", attribute("a", "Binary")),
            ("MessageAttributes", attribute("quipu-origin-topic", "String")),
        ] {
            node.rejects("SendMessage", json!({"MessageBody": "a", name: value}), "InvalidParameterValue").await;
        }
        node.rejects("SendMessage", json!({"MessageBody": "\0"}), "InvalidMessageContents").await;
        let entry = |id| json!({"Id": id, "MessageBody": "a"});
        let large = |id| json!({"Id": id, "MessageBody": "a".repeat(600_000)});
        for (entries, code) in [
            (vec![], "EmptyBatchRequest"),
            (vec![entry("a"); 11], "TooManyEntriesInBatchRequest"),
            (vec![entry("a"); 2], "BatchEntryIdsNotDistinct"),
            (vec![entry("?")], "InvalidBatchEntryId"),
            (vec![large("a"), large("b")], "BatchRequestTooLong"),
        ] {
            node.rejects("SendMessageBatch", json!({"Entries": entries}), code).await;
        }
        assert_eq!(node.call("ReceiveMessage", json!({})).await, json!({}));
    }).await;
}

#[tokio::test]
async fn invalid_queue_attributes_are_rejected() {
    with_queue(async |node| {
        let to_itself = json!({"deadLetterTargetArn": "arn:aws:sqs:r:1:q", "maxReceiveCount": 1});
        for (name, value) in [
            ("VisibilityTimeout", json!(43_201)),
            ("Policy", json!([])),
            ("Policy", json!({"Id": "a".repeat(100_000)})),
            ("RedrivePolicy", to_itself),
        ] {
            let params = json!({"Attributes": {name: value.to_string()}});
            node.rejects("SetQueueAttributes", params, "InvalidAttributeValue")
                .await;
        }
        let internal = json!({"QueueName": "__cluster_metadata"});
        node.rejects("CreateQueue", internal, "InvalidParameterValue")
            .await;
    })
    .await;
}

#[tokio::test]
async fn altered_receipts_and_those_of_a_deleted_queue_are_rejected() {
    with_queue(async |node| {
        node.call("SendMessage", json!({"MessageBody": "a"})).await;
        let received = node
            .call("ReceiveMessage", json!({"WaitTimeSeconds": 20}))
            .await;
        let handle = received["Messages"][0]["ReceiptHandle"].as_str().unwrap();
        let rejects = async |handle: &str| {
            node.rejects(
                "DeleteMessage",
                json!({"ReceiptHandle": handle}),
                "ReceiptHandleIsInvalid",
            )
            .await;
        };
        for at in 1..handle.len() {
            let (start, end) = handle.split_at(at);
            let other = if end.starts_with('A') { 'B' } else { 'A' };
            rejects(start).await;
            rejects(&format!("{start}{other}{}", &end[1..])).await;
        }
        node.call("DeleteQueue", json!({})).await;
        node.call("CreateQueue", json!({"QueueName": "q"})).await;
        rejects(handle).await;
    })
    .await;
}

#[tokio::test]
async fn oversized_requests_are_rejected() {
    with_node(SqsConfig::default(), async |node| {
        let start = "POST / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n";
        let declared = format!("{start}Content-Length: 99999999999\r\n\r\n");
        let chunked = format!("{start}Transfer-Encoding: chunked\r\n\r\nffffff\r\n")
            + &"a".repeat((4 << 20) + 1);
        for request in [declared, chunked] {
            assert_code(&node.raw(&request).await, "RequestEntityTooLarge");
        }
        let response = node.raw(&format!("{start}A: {}", "a".repeat(40_000))).await;
        assert!(response.starts_with("HTTP/1.1 431"), "{response}");
    })
    .await;
}

#[tokio::test]
async fn slow_clients_are_disconnected_but_long_polls_are_not() {
    let config = SqsConfig {
        client_timeout: Duration::from_secs(3),
        ..SqsConfig::default()
    };
    with_node(config, async |node| {
        node.call("CreateQueue", json!({"QueueName": "q"})).await;
        let (silent, head, body, poll) = tokio::join!(
            node.raw(""),
            node.raw("POST / HTT"),
            node.raw("POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 100000\r\n\r\na"),
            node.call("ReceiveMessage", json!({"WaitTimeSeconds": 4})),
        );
        assert_eq!([silent, head], ["", ""]);
        assert_code(&body, "RequestTimeout");
        assert_eq!(poll, json!({}));
    })
    .await;
}

#[tokio::test]
async fn an_address_gets_half_of_the_connections() {
    let config = SqsConfig {
        max_connections: 2,
        ..SqsConfig::default()
    };
    with_node(config, async |node| {
        let first = TcpStream::connect(node.0).await.unwrap();
        let is_refused = async || {
            node.post("", "Action=ListQueues")
                .await
                .contains("too many connections")
        };
        assert!(is_refused().await);
        drop(first);
        let served = async { while is_refused().await {} };
        timeout(TIMEOUT, served).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn old_and_incomplete_signatures_are_rejected() {
    let config = SqsConfig {
        access_key: "id:secret".parse().ok(),
        ..SqsConfig::default()
    };
    with_node(config, async |node| {
        for (time, signed, code) in [
            ("20200101T000000Z", "host;x-amz-target", "RequestExpired"),
            ("20200101T000000Z", "host", "IncompleteSignature"),
            ("20200101T000000Z", "host;host;x-amz-target", "IncompleteSignature"),
            ("2020", "host;x-amz-target", "IncompleteSignature"),
        ] {
            let headers = format!(
                "X-Amz-Date: {time}\r\nAuthorization: AWS4-HMAC-SHA256 \
                 Credential=id/20200101/r/sqs/aws4_request, SignedHeaders={signed}, Signature=00\r\n"
            );
            assert_code(&node.post(&(headers + &target("ListQueues")), "{}").await, code);
        }
    }).await;
}

#[tokio::test]
async fn declared_lengths_hold_no_memory() {
    with_queue(async |node| {
let mut silent = Vec::new();
for _ in 0..30 {
let mut stream = TcpStream::connect(node.0).await.unwrap();
let head = "POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 4000000\r\nExpect: 100-continue\r\n\r\n";
stream.write_all(head.as_bytes()).await.unwrap();
// The node answers when it begins to read the body.
timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap();
silent.push(stream);
}
let sent = node.call("SendMessage", json!({"MessageBody": "a".repeat(900_000)})).await;
assert!(sent["MessageId"].is_string(), "{sent}");
}).await;
}

#[tokio::test]
async fn a_delay_beyond_the_retention_is_rejected() {
    with_queue(async |node| {
        let year_2200 = json!({"DataType": "Number", "StringValue": "7258118400000"});
        let message =
            json!({"MessageBody": "a", "MessageAttributes": {"quipu-deliver-at-ms": year_2200}});
        node.rejects("SendMessage", message, "InvalidParameterValue")
            .await;
    })
    .await;
}

//! Tests push subscriptions with real brokers and a real HTTP server.

mod endpoint;

use std::time::Duration;

use futures::future::try_join_all;
use quipu_client::{
    Client, DeadLetter, DeadLetterFilter, DeadLetterQueue, NewMessage, Queue, SubscriptionConfig,
    Subscriptions, TraceContext, WebhookSecret,
};
use quipu_tests::{Broker, Cluster, Launch, scratch};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use self::endpoint::{Endpoint, WAIT_TIMEOUT};

const TOPIC: &str = "orders";

struct Node {
    broker: Broker,
    client: Client,
    directory: TempDir,
}

impl Node {
    async fn start(directory: TempDir) -> Self {
        let broker = Launch::dev(&directory.path().join("data")).start().unwrap();
        let client = Client::connect(broker.grpc()).await.unwrap();
        Self {
            broker,
            client,
            directory,
        }
    }

    fn run(&self, line: &str) -> anyhow::Result<String> {
        self.broker
            .client_ok(&Vec::from_iter(line.split_whitespace()), b"")
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json")).unwrap()).unwrap()
    }

    /// Returns the secret if the command has generated one.
    fn subscribe(&self, url: &str, options: &str) -> Option<WebhookSecret> {
        let created = self.json(&format!(
            "push create {TOPIC} --url {url} {options} --replace"
        ));
        Some(created["secret"].as_str()?.parse().unwrap())
    }

    async fn send(&self, message: NewMessage) {
        Queue::new(&self.client, TOPIC).send(message).await.unwrap();
    }

    async fn dead_letter(&self, group: &str) -> DeadLetter {
        let letters = DeadLetterQueue::new(&self.client, format!("{TOPIC}.{group}.dead"));
        eventually(async || {
            let (mut found, all) = (None, DeadLetterFilter::default());
            letters
                .read(&all, |it| found.replace(it).is_none())
                .await
                .ok()?;
            found
        })
        .await
    }
}

async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            match attempt().await {
                Some(found) => return found,
                None => sleep(Duration::from_millis(20)).await,
            }
        }
    };
    timeout(WAIT_TIMEOUT, polling).await.unwrap()
}

async fn wait_until_finished(queue: &Queue) {
    eventually(async || {
        let length = queue.describe().await.ok()?.length?;
        (length.waiting + length.locked + length.delayed == 0).then_some(())
    })
    .await;
}

fn trace() -> TraceContext {
    TraceContext {
        parent: "00-11111111111111111111111111111111-2222222222222222-01".to_owned(),
        state: Some("shop=1".to_owned()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn records_arrive_signed_and_cannot_inject_headers() {
    let (node, mut endpoint) = (
        Node::start(scratch().unwrap()).await,
        Endpoint::start().await,
    );
    let secret = node.subscribe(&endpoint.url, "--lock 10m").unwrap();
    let order = NewMessage::new("{}").key("ada").trace(&trace());
    node.send(order.header("content-type", "application/json"))
        .await;
    let request = endpoint.next().await;
    let first_id = secret.verify(&request.headers, b"{}").unwrap().to_owned();
    assert_eq!(request.body, "{}");
    for (name, value) in [
        ("content-type", "application/json"),
        ("quipu-topic", TOPIC),
        ("quipu-partition", "0"),
        ("quipu-offset", "0"),
        ("quipu-key", "YWRh"),
        ("quipu-attempt", "1"),
        ("traceparent", &trace().parent),
        ("tracestate", "shop=1"),
    ] {
        assert_eq!(request.header(name), Some(value), "{name}");
    }
    request.respond(204);

    let hostile = NewMessage::new("x")
        .header("content-type", "text/plain\r\ncookie: 1")
        .header("traceparent", trace().parent)
        .header("tracestate", "a=1\r\ncookie: 1")
        .header("cookie", "1")
        .header("webhook-id", first_id.clone());
    node.send(hostile).await;
    let request = endpoint.next().await;
    assert_ne!(secret.verify(&request.headers, b"x").unwrap(), first_id);
    assert_eq!(
        request.header("content-type"),
        Some("application/octet-stream")
    );
    assert_eq!(
        ["cookie", "tracestate"].map(|it| request.header(it)),
        [None; 2]
    );
    request.respond(200);
    wait_until_finished(&Queue::new(&node.client, TOPIC)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_is_listed_changed_and_deleted() {
    let (node, mut endpoint) = (
        Node::start(scratch().unwrap()).await,
        Endpoint::start().await,
    );
    let refused = node.run("push create orders --url file:///etc/passwd");
    assert!(refused.unwrap_err().to_string().contains("URL is invalid"));
    assert_eq!(node.json("queue list"), json!([]));

    let secret = node
        .subscribe("http://127.0.0.1:1", "--backoff 10ms --max-attempts -1")
        .unwrap();
    node.send(NewMessage::new("a")).await;
    assert!(node.subscribe(&endpoint.url, "").is_none());
    let request = endpoint.next().await;
    secret.verify(&request.headers, b"a").unwrap();
    request.respond(200);

    node.run("queue create orders --group plain").unwrap();
    let expected =
        json!([{"disabled": false, "topic": TOPIC, "group": TOPIC, "url": endpoint.url}]);
    assert_eq!(node.json("push list"), expected);
    let refused = node.run("push delete orders --group plain").unwrap_err();
    assert!(refused.to_string().contains("no push subscription"));
    node.run("push delete orders").unwrap();
    assert_eq!(node.json("push list"), json!([]));
    assert_eq!(node.json("queue list").as_array().unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_record_is_retried_becomes_a_dead_letter_and_is_redriven_with_its_trace() {
    let (node, mut endpoint) = (
        Node::start(scratch().unwrap()).await,
        Endpoint::start().await,
    );
    let options = "--group billing --backoff 10ms --max-attempts 3 --lock 10m";
    let secret = node.subscribe(&endpoint.url, options).unwrap();
    node.send(NewMessage::new("a").trace(&trace())).await;
    let mut ids = Vec::new();
    for (attempt, status) in [("1", 500), ("2", 307), ("3", 503)] {
        let request = endpoint.next().await;
        assert_eq!(request.header("quipu-attempt"), Some(attempt));
        ids.push(secret.verify(&request.headers, b"a").unwrap().to_owned());
        request.respond(status);
    }
    assert!(ids.iter().all(|id| *id == ids[0]));

    let letter = node.dead_letter("billing").await;
    assert_eq!(TraceContext::from_headers(&letter.headers), Some(trace()));
    let cause = letter.failure.unwrap().cause;
    assert!(cause.contains("HTTP status 503"), "{cause}");
    node.run("dlq redrive orders --group billing").unwrap();
    let request = endpoint.next().await;
    assert_eq!(request.body, "a");
    assert_eq!(request.header("traceparent"), Some(&*trace().parent));
    assert_ne!(secret.verify(&request.headers, b"a").unwrap(), ids[0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn request_without_a_response_fails_after_half_of_the_lock() {
    let (node, endpoint) = (
        Node::start(scratch().unwrap()).await,
        Endpoint::start().await,
    );
    let options =
        "--lock 1s --max-attempts 1 --config errors.deadletterqueue.copy.record.enable=false";
    node.subscribe(&endpoint.url, options);
    node.send(NewMessage::new("a").trace(&trace())).await;
    let letter = node.dead_letter(TOPIC).await;
    assert_eq!(TraceContext::from_headers(&letter.headers), Some(trace()));
    // On a busy machine, the lock can expire first, so the cause is read from the log.
    let has_timed_out = || {
        node.broker
            .log()
            .unwrap()
            .contains("no response within 500ms")
    };
    eventually(async || has_timed_out().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_endpoint_gets_sixteen_requests_and_delays_no_other_subscription() {
    let node = Node::start(scratch().unwrap()).await;
    let (mut silent, mut healthy) = (Endpoint::start().await, Endpoint::start().await);
    node.subscribe(&silent.url, "--group silent --lock 10m --partitions 3");
    let queue = Queue::with_group(&node.client, TOPIC, "healthy");
    let messages = (0..60).map(|n| NewMessage::new("a").key(n.to_string()));
    try_join_all(messages.map(|it| queue.send(it)))
        .await
        .unwrap();
    let mut held = Vec::new();
    while held.len() < 16 {
        held.push(silent.next().await);
    }

    // A change of the subscription does not make room for more requests.
    node.subscribe(&silent.url, "--group silent --max-attempts 9");
    node.subscribe(&healthy.url, "--group healthy --lock 10m");
    for _ in 0..60 {
        healthy.next().await.respond(200);
    }
    wait_until_finished(&queue).await;
    assert!(silent.requests.is_empty());

    held.into_iter().for_each(|request| request.respond(200));
    for _ in 16..60 {
        silent.next().await.respond(200);
    }
    wait_until_finished(&Queue::with_group(&node.client, TOPIC, "silent")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_delivery_continues_after_a_restart_and_is_no_failure() {
    let (node, mut endpoint) = (
        Node::start(scratch().unwrap()).await,
        Endpoint::start().await,
    );
    let secret = node.subscribe(&endpoint.url, "--lock 1m").unwrap();
    node.send(NewMessage::new("a")).await;
    let interrupted = endpoint.next().await;
    assert!(node.broker.terminate().unwrap().success());

    let _node = Node::start(node.directory).await;
    let repeated = endpoint.next().await;
    let id = secret.verify(&repeated.headers, b"a").ok();
    assert_eq!(id, interrupted.header("webhook-id"));
    assert_eq!(repeated.header("quipu-attempt"), Some("1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn next_leader_delivers_when_the_leader_is_killed() {
    let directory = scratch().unwrap();
    let mut cluster = Cluster::start(directory.path().to_owned()).unwrap();
    let client = Client::connect(cluster.node(1).unwrap().grpc())
        .await
        .unwrap();
    let (mut endpoint, secret) = (Endpoint::start().await, WebhookSecret::generate());
    let mut config = SubscriptionConfig::new(&endpoint.url, secret.clone());
    config.queue = config
        .queue
        .setting("share.record.lock.duration.ms", "4000")
        .setting("share.delivery.count.limit", "-1")
        .setting("quipu.share.backoff.ms", "10");
    Subscriptions::new(&client)
        .create(TOPIC, "", config)
        .await
        .unwrap();
    let queue = Queue::new(&client, TOPIC);
    queue.send(NewMessage::new("before")).await.unwrap();
    let _interrupted = endpoint.next().await;
    let leader = eventually(async || {
        let described = client.admin().describe_topic(TOPIC).await.ok()?;
        Some(described.partitions[0].leader.as_ref()?.id)
    })
    .await;
    cluster.take(leader).unwrap().kill().unwrap();

    queue.send(NewMessage::new("after")).await.unwrap();
    let accepting = async {
        loop {
            let request = endpoint.requests.recv().await.unwrap();
            secret.verify(&request.headers, &request.body).unwrap();
            request.respond(200);
        }
    };
    // Without a limit of failures, only an accepted request finishes a message.
    tokio::select! {
        () = wait_until_finished(&queue) => {}
        () = accepting => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_can_delay_and_disable_its_subscription() {
    let node = Node::start(scratch().unwrap()).await;
    let mut endpoint = Endpoint::start().await;
    node.subscribe(&endpoint.url, "--backoff 1ms --lock 10m");
    node.send(NewMessage::new("a")).await;
    let (request, asked) = (endpoint.next().await, std::time::Instant::now());
    request.respond_with((http::StatusCode::TOO_MANY_REQUESTS, [("retry-after", "2")]));
    let request = endpoint.next().await;
    assert!(asked.elapsed() >= Duration::from_secs(2));

    request.respond(410);
    eventually(async || (node.json("push list")[0]["disabled"] == true).then_some(())).await;
    node.subscribe(&endpoint.url, "");
    assert_eq!(node.json("push list")[0]["disabled"], false);
    // Status 410 is not a failure of the message.
    let request = endpoint.next().await;
    assert_eq!(request.header("quipu-attempt"), Some("2"));
}

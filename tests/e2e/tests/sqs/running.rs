//! A node that a test can restart, and whose topics it can reach without SQS.

use std::{net::Ipv4Addr, time::Duration};

use quipu_broker::api::{Origin, Port, Session};
use quipu_sqs::SqsConfig;
use quipu_testing::TestNode;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{Endpoint, TIMEOUT};

pub(super) struct Running {
    pub(super) endpoint: Endpoint,
    pub(super) session: Session,
    broker: TestNode,
}

pub(super) async fn eventually(mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, polling).await.unwrap();
}

pub(super) fn bodies(messages: &[Value]) -> Vec<&str> {
    messages
        .iter()
        .map(|it| it["Body"].as_str().unwrap())
        .collect()
}

impl Running {
    pub(super) async fn start() -> Self {
        let starting = TestNode::start(|it| it.retention_interval = Duration::from_millis(200));
        Self::serve(starting.await.unwrap())
    }

    fn serve(mut broker: TestNode) -> Self {
        let port = Port::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let (endpoint, mut session) = (Endpoint(port.address()), None);
        broker.attach(|api| {
            let origin = Origin::plaintext(Ipv4Addr::LOCALHOST.into());
            let caller = api.authenticator(origin).without_credentials().unwrap();
            session = Some(api.session(caller, ""));
            quipu_sqs::serve(port, api, SqsConfig::default())
        });
        Self {
            endpoint,
            session: session.unwrap(),
            broker,
        }
    }

    pub(super) async fn restart(mut self) -> Self {
        drop(self.session);
        self.broker.restart().await.unwrap();
        Self::serve(self.broker)
    }

    pub(super) async fn stop(self) {
        drop(self.session);
        self.broker.shutdown().await.unwrap();
    }

    /// Performs an action that must succeed.
    pub(super) async fn ok(&self, queue: &str, action: &str, params: Value) -> Value {
        let response = self.endpoint.call_on(queue, action, params).await;
        assert!(response.get("__type").is_none(), "{action}: {response}");
        response
    }

    /// Creates a queue, which is FIFO if its name says so.
    pub(super) async fn create(&self, queue: &str, mut attributes: Value) {
        if queue.ends_with(".fifo") {
            attributes["FifoQueue"] = "true".into();
            attributes["ContentBasedDeduplication"] = "true".into();
        }
        let params = json!({"QueueName": queue, "Attributes": attributes});
        self.ok(queue, "CreateQueue", params).await;
    }

    pub(super) async fn send(&self, queue: &str, body: &str) {
        let message = json!({"MessageBody": body, "MessageGroupId": "g"});
        self.ok(queue, "SendMessage", message).await;
    }

    /// Receives up to 10 messages.
    pub(super) async fn receive(&self, queue: &str, mut params: Value) -> Vec<Value> {
        params["MaxNumberOfMessages"] = 10.into();
        let received = self.ok(queue, "ReceiveMessage", params).await;
        received["Messages"].as_array().cloned().unwrap_or_default()
    }

    /// Returns the numbers of visible, invisible and delayed messages.
    pub(super) async fn counts(&self, queue: &str) -> [u64; 3] {
        let all = json!({"AttributeNames": ["All"]});
        let attributes = &self.ok(queue, "GetQueueAttributes", all).await["Attributes"];
        ["", "NotVisible", "Delayed"].map(|suffix| {
            let count = &attributes[format!("ApproximateNumberOfMessages{suffix}")];
            count.as_str().unwrap().parse().unwrap()
        })
    }
}

//! Gives each running broker the actions of SQS, and sends requests to them.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use quipu_broker::Outcome;
use quipu_model::NodeId;
use quipu_sqs::{Actions, Supervisor};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{
    brokers::{
        POLL_INTERVAL,
        client::{Client, Result, error},
    },
    cluster::Cluster,
    trace::note,
};

#[derive(Clone, Debug, Default)]
pub(super) struct Endpoints(Arc<Mutex<BTreeMap<NodeId, Actions>>>);

/// A received message, whose body is a number.
#[derive(Debug)]
pub(super) struct Message {
    pub(super) number: usize,
    pub(super) handle: Value,
}

impl Endpoints {
    /// Runs a supervisor for each boot of a node.
    pub(super) async fn serve(self, cluster: Cluster, node: NodeId) {
        loop {
            let api = cluster.broker(node).map(|it| it.parts.api());
            let Some((api, boot)) = api.zip(cluster.network.boot(node)) else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let supervisor = Supervisor::new(api);
            self.0.lock().insert(node, Actions::new(&supervisor));
            tokio::select! {
                biased;
                () = cluster.network.wait_for_exit(node, boot) => {}
                () = supervisor.run() => {}
            }
            self.0.lock().remove(&node);
            cluster.network.wait_for_exit(node, boot).await;
        }
    }

    /// Performs an action on a node. Any error can hide an effect.
    pub(super) async fn call_on(
        &self,
        client: &Client,
        node: NodeId,
        action: &str,
        params: &Value,
    ) -> Result<Value> {
        let performing = client.on(node, |session| async move {
            let actions = self.0.lock().get(&node).cloned();
            let actions = actions.ok_or_else(|| error(Outcome::Definite, "the node is down"))?;
            let performed = actions.perform(session, action, params).await;
            performed.map_err(|text| error(Outcome::Indefinite, text))
        });
        let response = performing.await;
        let shown = response
            .as_ref()
            .map_or_else(ToString::to_string, Value::to_string);
        note!(
            client.cluster.trace,
            "{action} {params} on node {node}: {shown}"
        );
        response
    }

    pub(super) async fn call(
        &self,
        client: &mut Client,
        action: &str,
        params: &Value,
    ) -> Result<Value> {
        let node = client.any_node();
        self.call_on(client, node, action, params).await
    }

    /// Repeats an action until it succeeds.
    pub(super) async fn insist(&self, client: &mut Client, action: &str, params: &Value) -> Value {
        loop {
            match self.call(client, action, params).await {
                Ok(response) => return response,
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    pub(super) async fn create(&self, client: &mut Client, queue: &str, mut attributes: Value) {
        if queue.ends_with(".fifo") {
            attributes["FifoQueue"] = "true".into();
            attributes["ContentBasedDeduplication"] = "true".into();
        }
        let params = json!({"QueueName": queue, "Attributes": attributes});
        self.insist(client, "CreateQueue", &params).await;
    }

    /// Returns no messages after an error.
    pub(super) async fn receive(
        &self,
        client: &mut Client,
        queue: &str,
        visibility_seconds: u64,
    ) -> Vec<Message> {
        let params = json!({
            "QueueUrl": queue,
            "MaxNumberOfMessages": 10,
            "VisibilityTimeout": visibility_seconds,
            "WaitTimeSeconds": 1,
        });
        let response = self.call(client, "ReceiveMessage", &params).await;
        let response = response.unwrap_or_default();
        let messages = response["Messages"].as_array().into_iter().flatten();
        let parse = |it: &Value| {
            Some(Message {
                number: it["Body"].as_str()?.parse().ok()?,
                handle: it["ReceiptHandle"].clone(),
            })
        };
        messages.filter_map(parse).collect()
    }

    /// Returns whether the deletion is confirmed.
    pub(super) async fn delete(&self, client: &mut Client, queue: &str, message: &Message) -> bool {
        let params = json!({"QueueUrl": queue, "ReceiptHandle": message.handle});
        self.call(client, "DeleteMessage", &params).await.is_ok()
    }

    pub(super) async fn is_empty(&self, client: &mut Client, queue: &str) -> bool {
        let names =
            ["", "NotVisible", "Delayed"].map(|it| format!("ApproximateNumberOfMessages{it}"));
        let params = json!({"QueueUrl": queue, "AttributeNames": names});
        let counts = self.insist(client, "GetQueueAttributes", &params).await;
        names.iter().all(|it| counts["Attributes"][it] == "0")
    }
}

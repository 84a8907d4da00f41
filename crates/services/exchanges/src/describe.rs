//! Describes the topology for the CLI, the console and the management routes.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream};
use quipu_model::budget::BudgetUse;
use quipu_proto::v1::{self, DescribeAmqpResponse};
use quipu_queues::{QueueFigures, QueueName};
use tokio::time::timeout;

use crate::{
    discards::Discards,
    error::ExchangeError,
    exchanges::Exchanges,
    json,
    names::{DEFAULT_VHOST, is_server_named, queue_resource},
    queue::Queue,
    table::Table,
    topology::Vhost,
};

/// The time after which a queue is listed without its counts.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_COUNTS: usize = 64;

/// Later tables take precedence.
fn to_json(tables: &[&Bytes]) -> String {
    let fields = tables
        .iter()
        .flat_map(|it| json::of_table(&Table::stored(it)));
    serde_json::Value::Object(fields.collect()).to_string()
}

impl Exchanges {
    /// Returns the topology without its queues, and the queues. An empty name selects all vhosts.
    ///
    /// # Errors
    /// Returns an error if the vhost does not exist, or if the topology is unavailable.
    pub async fn describe(
        &self,
        only: &str,
    ) -> Result<(DescribeAmqpResponse, Vec<Arc<Queue>>), ExchangeError> {
        self.topology.check_ready()?;
        self.topology.refresh().await?;
        if !only.is_empty() {
            self.topology.open_vhost(only).await?;
        }
        let (mut all, mut queues, topology) = (
            DescribeAmqpResponse::default(),
            Vec::new(),
            self.topology.read(),
        );
        for (name, vhost) in topology
            .vhosts()
            .into_iter()
            .filter(|it| only.is_empty() || it.0 == only)
        {
            add_vhost(&mut all, name, vhost);
            let usable = vhost.queues.values().filter(|it| it.delays_for().is_none());
            queues.extend(usable.filter(|it| it.is_live()).cloned());
        }
        if only.is_empty() || only == DEFAULT_VHOST {
            let image = self.node.metadata.image();
            let unlisted = image
                .topics()
                .map(|it| it.name.as_str())
                .filter(|it| topology.queue(DEFAULT_VHOST, it).is_none());
            queues.extend(
                unlisted.filter_map(|name| self.topology.foreign_queue(DEFAULT_VHOST, name)),
            );
        }
        queues.sort_by(|a, b| (&a.vhost, a.name()).cmp(&(&b.vhost, b.name())));
        all.exchanges
            .sort_by(|a, b| (&a.vhost, &a.name).cmp(&(&b.vhost, &b.name)));
        all.consumers
            .sort_by(|a, b| (&a.vhost, &a.queue).cmp(&(&b.vhost, &b.queue)));
        all.bindings.sort_by_cached_key(|it| {
            [
                &it.vhost,
                &it.source,
                &it.destination,
                &it.routing_key,
                &it.arguments,
            ]
            .map(String::clone)
        });
        Ok((all, queues))
    }

    /// Describes queues with their counts.
    pub async fn describe_queues(&self, queues: Vec<Arc<Queue>>) -> Vec<v1::AmqpQueue> {
        let describing = queues.into_iter().map(|queue| async move {
            let counts = timeout(COUNT_TIMEOUT, self.counts(&queue, false))
                .await
                .ok()
                .and_then(Result::ok);
            v1::AmqpQueue {
                vhost: queue.vhost.clone(),
                name: queue.name().to_owned(),
                topic: queue
                    .volatile_on()
                    .map_or_else(|| queue.resource.topic.to_string(), |_| String::new()),
                node: queue.volatile_on().map_or(0, |it| it.get()),
                exclusive: queue.is_exclusive(),
                auto_delete: queue.stored.auto_delete,
                arguments: to_json(&[&queue.stored.policy, &queue.stored.arguments]),
                waiting: counts.map(|it| it.waiting),
                locked: counts.map(|it| it.locked),
                consumers: counts.map(|it| it.consumers),
            }
        });
        stream::iter(describing.collect::<Vec<_>>())
            .buffered(MAX_CONCURRENT_COUNTS)
            .collect()
            .await
    }

    /// Returns the number of this node's volatile queues, and their approximate memory in bytes.
    pub fn volatile_usage(&self) -> (usize, usize) {
        self.volatile.usage()
    }

    /// Returns the figures of this node's volatile queues that have messages or have lost some. The
    /// outcomes are those since the previous call.
    pub fn measure_volatile(&self) -> Vec<(QueueName, QueueFigures)> {
        let measured = self.volatile.measure(self.node.now()).into_iter();
        let named = measured.filter_map(|(queue, figures)| match is_server_named(queue.name()) {
            // The names of these queues are secrets, so they share one.
            true => Some((queue_resource(&queue.vhost, "amq.gen").ok()?, figures)),
            false => Some((queue.resource.clone(), figures)),
        });
        named.collect()
    }

    /// Returns the use of the memory for volatile queues.
    pub fn volatile_memory(&self) -> BudgetUse<String> {
        let name = |queue: Arc<Queue>| match is_server_named(queue.name()) {
            true => "amq.gen".to_owned(),
            false => queue.name().to_owned(),
        };
        self.volatile.memory().named(name)
    }

    /// Returns the names that users gave volatile queues, by their derived names.
    pub fn volatile_names(&self) -> HashMap<String, String> {
        let topology = self.topology.read();
        let queues = topology
            .vhosts()
            .into_values()
            .flat_map(|it| it.queues.values());
        queues
            .filter(|it| it.volatile_on().is_some() && !is_server_named(it.name()))
            .map(|it| (it.resource.group.as_str().to_owned(), it.ownership().name))
            .collect()
    }

    pub fn discards(&self) -> &Arc<Discards> {
        &self.volatile.discards
    }
}

fn add_vhost(all: &mut DescribeAmqpResponse, name: &str, vhost: &Vhost) {
    all.vhosts.push(name.to_owned());
    all.exchanges
        .extend(vhost.exchanges.values().map(|it| v1::AmqpExchange {
            vhost: name.to_owned(),
            name: it.name.clone(),
            r#type: it.r#type.clone(),
            auto_delete: it.auto_delete,
            internal: it.internal,
            arguments: to_json(&[&it.arguments]),
        }));
    let bindings = vhost
        .bindings
        .values()
        .flat_map(|it| it.by_key.values())
        .flat_map(|it| it.values());
    all.bindings.extend(bindings.map(|it| v1::AmqpBinding {
        vhost: name.to_owned(),
        source: it.source.clone(),
        destination: it.destination.clone(),
        is_to_exchange: it.is_to_exchange,
        routing_key: it.routing_key.clone(),
        arguments: to_json(&[&it.arguments]),
    }));
    for (queue, consumers) in &vhost.consumers {
        let is_single = vhost
            .queues
            .get(queue)
            .is_some_and(|it| it.options.has_single_consumer);
        all.consumers
            .extend(
                consumers
                    .values()
                    .enumerate()
                    .map(|(position, it)| v1::AmqpConsumer {
                        vhost: name.to_owned(),
                        queue: queue.clone(),
                        tag: it.tag.clone(),
                        node: it.owner.map_or(0, |it| it.node),
                        client: it.client.clone(),
                        prefetch: it.prefetch,
                        exclusive: it.exclusive,
                        is_active: !is_single || position == 0,
                    }),
            );
    }
    all.policies
        .extend(vhost.policies.values().map(|(it, _)| v1::AmqpPolicy {
            vhost: name.to_owned(),
            name: it.name.clone(),
            pattern: it.pattern.clone(),
            applies_to: it.applies_to.clone(),
            priority: it.priority,
            arguments: to_json(&[&it.arguments]),
        }));
}

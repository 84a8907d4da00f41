//! Tests queues under faults. An ordered and an unordered queue read the topic of the load, and
//! schedules publish records to another topic.

pub(crate) mod failover;
mod history;
mod member;
mod schedules;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use quipu_client::{
    Assignment, Client, ConsumerConfig, EndOffset, NewTopic, StartOffset, StoredRecord,
};
use quipu_model::headers;
use quipu_proto::v1::{CreateQueueRequest, QueueName, queue_client::QueueClient};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::transport::{Channel, Endpoint};

use self::history::{History, LOCK_MS, MAX_FAILURES, Message, Position, Violation};
use crate::{
    cluster::Cluster,
    load::{self, Load, TOPIC},
    rounds::Findings,
};

/// The values of `quipu.share.order`. Each one has a queue.
const ORDERS: [&str; 2] = ["none", "key"];
/// The number of clients that create schedules.
const SCHEDULERS: usize = 4;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum time for each step that runs without faults.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// The maximum number of violations that are printed for each queue.
const MAX_PRINTED: usize = 12;

/// The gRPC endpoints of nodes.
#[derive(Clone, Debug)]
struct Nodes(Vec<Endpoint>);

impl Nodes {
    fn running(cluster: &Cluster) -> Result<Self> {
        let running = cluster.nodes.iter().filter(|node| node.process.is_some());
        let endpoints = running.map(|node| {
            let endpoint = Endpoint::from_shared(format!("http://{}", node.grpc))?;
            Ok(endpoint
                .connect_timeout(REQUEST_TIMEOUT)
                .timeout(REQUEST_TIMEOUT))
        });
        endpoints.collect::<Result<_>>().map(Self)
    }

    /// Returns a client with a new connection to a random node.
    fn client(&self) -> QueueClient<Channel> {
        QueueClient::new(self.0[rand::random_range(0..self.0.len())].connect_lazy())
    }
}

/// Runs members and schedules while `inject_faults` runs. Then checks their history.
///
/// # Errors
/// Returns an error if the queues can't be created or a command fails.
pub(crate) fn run(
    cluster: &mut Cluster,
    load: &mut Load,
    members: u16,
    inject_faults: impl FnOnce(&mut Cluster, &Load) -> Result<Findings>,
) -> Result<Findings> {
    let (nodes, runtime, client) = (Nodes::running(cluster)?, load.runtime(), load.client());
    let histories = ORDERS.map(|order| (order, Arc::<Mutex<History>>::default()));
    let mut tasks = JoinSet::new();
    for (order, history) in &histories {
        runtime.block_on(create_queue(&nodes, order))?;
        for _ in 0..members {
            let member = member::run(
                nodes.clone(),
                queue_name(order),
                Arc::clone(history),
                load.shared(),
            );
            tasks.spawn_on(member, &runtime);
        }
    }
    runtime.block_on(load::create(
        &client.admin(),
        NewTopic::new(schedules::TOPIC).partitions(2),
    ))?;
    let scheduled = Arc::default();
    let mut schedulers = JoinSet::new();
    for _ in 0..SCHEDULERS {
        schedulers.spawn_on(
            schedules::create(nodes.clone(), Arc::clone(&scheduled)),
            &runtime,
        );
    }
    let mut findings = inject_faults(cluster, load)?;
    runtime.block_on(schedulers.shutdown());
    load.drain()?;
    for (order, history) in &histories {
        let checked = runtime.block_on(check_queue(&nodes, &client, order, history));
        report(&queue_name(order).group, checked, &mut findings);
    }
    report(
        "schedules",
        runtime.block_on(schedules::check(&client, &scheduled)),
        &mut findings,
    );
    Ok(findings)
}

fn report(name: &str, checked: Result<Vec<Violation>>, findings: &mut Findings) {
    match checked {
        Ok(violations) => {
            println!("{name}: {} violations", violations.len());
            let first = violations.iter().take(MAX_PRINTED);
            findings
                .problems
                .extend(first.map(|(kind, detail)| format!("{name}: {kind:?}: {detail}")));
        }
        Err(error) => findings.problems.push(format!("{name}: {error:#}")),
    }
}

fn queue_name(order: &str) -> QueueName {
    QueueName {
        topic: TOPIC.to_owned(),
        group: format!("order-{order}"),
    }
}

async fn create_queue(nodes: &Nodes, order: &str) -> Result<()> {
    let settings = [
        ("quipu.share.order", order.to_owned()),
        ("share.record.lock.duration.ms", LOCK_MS.to_string()),
        ("share.delivery.count.limit", MAX_FAILURES.to_string()),
    ];
    let request = CreateQueueRequest {
        queue: Some(queue_name(order)),
        settings: settings
            .map(|(name, value)| (name.to_owned(), value))
            .into(),
        ..CreateQueueRequest::default()
    };
    retry(async || Ok(nodes.client().create_queue(request.clone()).await?))
        .await
        .map(drop)
}

/// Waits until a queue is empty, and compares its history with the topic and the dead letters.
async fn check_queue(
    nodes: &Nodes,
    client: &Client,
    order: &str,
    history: &Mutex<History>,
) -> Result<Vec<Violation>> {
    let queue = queue_name(order);
    retry(async || {
        let description = nodes.client().describe_queue(queue.clone()).await?;
        let length = description
            .into_inner()
            .length
            .context("the queue has no length")?;
        let unfinished = length.waiting + length.locked + length.delayed + length.dead;
        ensure!(unfinished == 0, "the queue is not empty: {length:?}");
        Ok(())
    })
    .await?;
    let mut messages = BTreeMap::new();
    for (position, record) in read_topic(client, TOPIC).await? {
        let message = Message {
            key: record.key.filter(|_| order == "key").map(Into::into),
            produced_at: record.timestamp.get(),
            deliver_at: headers::parse(&record.headers, headers::DELIVER_AT),
            value: record.value.unwrap_or_default().into(),
            dead_letters: Vec::new(),
        };
        messages.insert(position, message);
    }
    let letters = read_topic(client, &format!("{TOPIC}.{}.dead", queue.group)).await?;
    for letter in letters.values() {
        add_dead_letter(&mut messages, letter)
            .with_context(|| format!("{letter:?} matches no message"))?;
    }
    let history = history.lock();
    println!(
        "{}: {} messages, {} deliveries, {} dead letters",
        queue.group,
        messages.len(),
        history.deliveries.len(),
        letters.len()
    );
    Ok(history.check(&messages))
}

fn add_dead_letter(
    messages: &mut BTreeMap<Position, Message>,
    letter: &StoredRecord,
) -> Option<()> {
    let partition = headers::parse(&letter.headers, headers::ORIGIN_PARTITION)?;
    let offset = headers::parse(&letter.headers, headers::ORIGIN_OFFSET)?;
    let message = messages.get_mut(&(partition, offset))?;
    message
        .dead_letters
        .push(headers::parse(&letter.headers, headers::ATTEMPTS)?);
    (letter.value.as_deref()? == message.value).then_some(())
}

async fn read_topic(client: &Client, topic: &str) -> Result<BTreeMap<Position, StoredRecord>> {
    retry(async || {
        let partitions = client.admin().describe_topic(topic).await?.partitions;
        let all = partitions.iter().map(|it| {
            Assignment::new(topic, it.partition, StartOffset::Earliest).until(EndOffset::Latest)
        });
        let mut consumer = client.consumer(ConsumerConfig::default());
        consumer.assign(all.collect::<Vec<_>>()).await?;
        let mut records = BTreeMap::new();
        while let Some(batch) = consumer.next_batch().await.transpose()? {
            for record in batch.records {
                records.insert((batch.partition, record.offset.get()), record);
            }
        }
        Ok(records)
    })
    .await
}

/// Repeats an attempt until it succeeds. Returns its last error after [`RECOVERY_TIMEOUT`].
async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match timeout(RECOVERY_TIMEOUT, attempt())
            .await
            .context("stuck")?
        {
            Err(_) if started.elapsed() < RECOVERY_TIMEOUT => sleep(RETRY_BACKOFF).await,
            result => return result.context("stuck"),
        }
    }
}

//! Measures the cost of opening and keeping secure Kafka connections.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::{
    kafka::{ClientKey, Connection},
    node::{Connector, SecureNode, connect_from, retry},
};
use crate::{process, report::Report, scenarios::Settings};

const CLIENTS: u64 = 2000;
/// The number of client addresses, and of clients that connect at a time before the restart.
const HOSTS: u8 = 50;
/// The time in which the broker's allocator returns unused memory.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

pub(super) async fn run(settings: &Settings, report: &mut Report) -> Result<()> {
    let mut node = SecureNode::start(settings).await?;
    let (count, key) = (settings.amount(CLIENTS), Arc::default());
    let (mutual, anonymous) = (
        node.kafka_with_certificate()?,
        node.kafka_without_certificate()?,
    );
    let plain = settings.broker().await?;
    let without_tls = cost(plain.pid()?, count, async |host| {
        let mut connection = Connection::new(connect_from(host, plain.kafka_address()).await?);
        connection.metadata().await.map(|()| connection)
    })
    .await?;
    let with_tls = cost(node.broker.pid()?, count, async |host| {
        log_in(&mutual, host, None).await
    })
    .await?;
    report.row(
        "broker CPU for a connection, a mutual handshake and one request",
        format!("{:.2} ms", with_tls.cpu_ms),
        format!("plaintext {:.2} ms", without_tls.cpu_ms),
        "goal 0.5 ms for the handshake",
    );
    report.row(
        "memory of an idle TLS connection",
        format!("{:.1} kB", with_tls.kilobytes),
        format!("plaintext {:.1} kB", without_tls.kilobytes),
        "goal 32 kB",
    );
    let scram_ms = scram_cpu_ms(&node, count, &key).await?;
    report.row(
        "broker CPU for the three requests of SCRAM-SHA-256",
        format!("{scram_ms:.3} ms"),
        "",
        "goal 0.1 ms",
    );
    for (method, connector, key) in [
        ("certificates", mutual, None),
        ("SCRAM", anonymous, Some(key)),
    ] {
        let took = restart(&mut node, count, connector, key).await?;
        report.row(
            format!("restart until {count} clients are authenticated with {method}"),
            format!("{took:.2?}"),
            "",
            "goal 5 s",
        );
    }
    Ok(())
}

/// Connects, authenticates with SCRAM if there is a key, and completes one request.
pub(super) async fn log_in(
    connector: &Connector,
    host: u8,
    key: Option<&ClientKey>,
) -> Result<Connection> {
    let mut connection = Connection::new(connector.clone().connect(host).await?);
    if let Some(key) = key {
        connection.scram(key).await?;
    }
    connection.metadata().await.map(|()| connection)
}

async fn open_many(
    count: u64,
    open: impl AsyncFn(u8) -> Result<Connection>,
) -> Result<Vec<Connection>> {
    let mut connections = Vec::new();
    while (connections.len() as u64) < count {
        connections.extend(try_join_all((0..HOSTS).map(|host| open(host))).await?);
    }
    Ok(connections)
}

/// The broker's resources for one connection.
struct Cost {
    cpu_ms: f64,
    kilobytes: f64,
}

async fn cost(pid: u32, count: u64, open: impl AsyncFn(u8) -> Result<Connection>) -> Result<Cost> {
    // The first connection allocates memory that all later ones share.
    retry(|| open(0)).await?;
    sleep(SETTLE_DELAY).await;
    let (cpu, memory) = (process::cpu_time(pid)?, process::memory(pid, "RssAnon")?);
    let connections = open_many(count, open).await?;
    let cpu = process::cpu_time(pid)? - cpu;
    sleep(SETTLE_DELAY).await;
    let memory = process::memory(pid, "RssAnon")?.saturating_sub(memory);
    let count = connections.len() as f64;
    Ok(Cost {
        cpu_ms: cpu.as_secs_f64() * 1e3 / count,
        kilobytes: memory as f64 / 1e3 / count,
    })
}

/// Measures SCRAM without TLS handshakes, in groups below the limit of unauthenticated connections.
async fn scram_cpu_ms(node: &SecureNode, count: u64, key: &ClientKey) -> Result<f64> {
    let (pid, connector) = (node.broker.pid()?, node.kafka_without_certificate()?);
    let (mut cpu, mut done) = (Duration::ZERO, 0);
    while done < 2 * count {
        let mut group = open_many(count / 4, async |host| {
            Ok(Connection::new(connector.clone().connect(host).await?))
        })
        .await?;
        let before = process::cpu_time(pid)?;
        try_join_all(group.iter_mut().map(|connection| connection.scram(key))).await?;
        cpu += process::cpu_time(pid)? - before;
        done += group.len() as u64;
    }
    Ok(cpu.as_secs_f64() * 1e3 / done as f64)
}

/// Kills the broker and starts it again while all clients try to connect.
async fn restart(
    node: &mut SecureNode,
    count: u64,
    connector: Connector,
    key: Option<Arc<ClientKey>>,
) -> Result<Duration> {
    node.broker.kill()?;
    let start = Instant::now();
    node.broker.spawn()?;
    let clients = (0..HOSTS).cycle().take(count as usize).map(|host| {
        let (connector, key) = (connector.clone(), key.clone());
        tokio::spawn(async move { retry(|| log_in(&connector, host, key.as_deref())).await })
    });
    let connections = try_join_all(clients).await?;
    let took = start.elapsed();
    connections
        .into_iter()
        .try_for_each(|result| result.map(drop))?;
    Ok(took)
}

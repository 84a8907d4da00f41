//! Measures how connections that never authenticate disturb other clients.

use std::{io, time::Duration};

use anyhow::Result;
use tokio::{
    io::AsyncWriteExt,
    runtime::Builder,
    task::block_in_place,
    time::{Instant, sleep},
};

use super::{
    connections::log_in,
    node::{SecureNode, TOPIC, connect_from, retry},
};
use crate::{
    batches,
    load::{self, Load, SendRate},
    process,
    report::Report,
    scenarios::Settings,
};

/// The start of a TLS record with a `ClientHello` of 16 KiB.
const HELLO_START: [u8; 9] = [22, 3, 1, 0x40, 0, 1, 0, 0x3f, 0xfc];
/// The pause before each byte of a slow connection, and before a connection is opened again.
const ATTACK_INTERVAL: Duration = Duration::from_secs(1);

struct Sample {
    p99: Duration,
    slowest_login: Duration,
    memory_mib: f64,
}

pub(super) async fn run(settings: &Settings, report: &mut Report) -> Result<()> {
    let node = SecureNode::start(settings).await?;
    let producer = node.grpc().await?;
    let (silent, slow) = (settings.amount(5000), settings.amount(500));
    load::round_trips(
        producer.clone(),
        TOPIC,
        batches::plain(100, 1)?,
        settings.amount(1000),
    )
    .await?;
    let quiet = sample(&node, &producer, settings).await?;
    for (reopens, kind) in [(false, "opened once"), (true, "reopened")] {
        // In the same runtime, the measured clients would wait behind these tasks.
        let attackers = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        for (number, host) in (0..silent + slow).zip((1..=250).cycle()) {
            let address = [node.broker.kafka_address(), node.broker.address()][number as usize % 2]
                .to_owned();
            attackers.spawn(async move {
                loop {
                    // The broker is expected to reset these connections.
                    let _ = occupy(host, &address, number >= silent).await;
                    if !reopens {
                        break;
                    }
                    sleep(ATTACK_INTERVAL).await;
                }
            });
        }
        sleep(ATTACK_INTERVAL).await;
        let flooded = sample(&node, &producer, settings).await;
        block_in_place(|| drop(attackers));
        let flooded = flooded?;
        let figures = |it: &Sample| {
            format!(
                "produce p99 {:.1?}, new client {:.1?}, {:.0} MiB",
                it.p99, it.slowest_login, it.memory_mib
            )
        };
        report.row(
            format!("{silent} silent and {slow} slow connections, {kind}"),
            figures(&flooded),
            figures(&quiet),
            format!(
                "{:.1}× (goal 2×), {:+.0} MiB (goal 64)",
                flooded.p99.div_duration_f64(quiet.p99),
                flooded.memory_mib - quiet.memory_mib
            ),
        );
    }
    Ok(())
}

/// Holds a connection until the broker closes it.
async fn occupy(host: u8, address: &str, is_slow: bool) -> io::Result<()> {
    let mut stream = connect_from(host, address).await?;
    if !is_slow {
        return stream.peek(&mut [0]).await.map(drop);
    }
    stream.write_all(&HELLO_START).await?;
    stream.write_all(&[0; 16_000]).await?;
    loop {
        sleep(ATTACK_INTERVAL).await;
        stream.write_u8(0).await?;
    }
}

/// Produces 500 records a second while one new client after another connects.
async fn sample(node: &SecureNode, producer: &load::Client, settings: &Settings) -> Result<Sample> {
    let load = Load {
        topic: TOPIC.to_owned(),
        partitions: 1,
        batch: batches::plain(100, 1)?,
        batches: 0,
        in_flight: 256,
    };
    let rate = SendRate {
        interval: Duration::from_millis(2),
        duration: Duration::from_millis(settings.amount(6000)),
    };
    let connector = node.kafka_with_certificate()?;
    let producing = tokio::spawn(load::produce_at_rate(producer.clone(), load, rate));
    let (mut slowest_login, mut memory) = (Duration::ZERO, 0);
    while !producing.is_finished() {
        let start = Instant::now();
        retry(|| log_in(&connector, 0, None)).await?;
        slowest_login = slowest_login.max(start.elapsed());
        memory = memory.max(process::memory(node.broker.pid()?, "RssAnon")?);
        sleep(rate.duration / 10).await;
    }
    Ok(Sample {
        p99: Duration::from_micros(producing.await??.value_at_quantile(0.99)),
        slowest_login,
        memory_mib: memory as f64 / f64::from(1 << 20),
    })
}

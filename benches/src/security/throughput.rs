//! Compares produce and consume over TLS with plaintext, in alternating rounds.

use anyhow::Result;

use super::{
    kafka::Connection,
    node::{SecureNode, TOPIC, connect_from},
};
use crate::{
    batches,
    broker::Broker,
    load::{self, Load, Outcome},
    report::{Report, median, percent},
    scenarios::{CpuMeter, Settings},
};

#[derive(Clone, Copy)]
pub(super) enum Protocol {
    Grpc,
    Kafka,
}

enum Client {
    Grpc(load::Client),
    Kafka(Connection),
}

struct Comparison {
    protocol: Protocol,
    secure: SecureNode,
    plain: Broker,
    rounds: usize,
}

impl Comparison {
    /// Returns a client of the secure broker and one of the insecure broker.
    async fn connect(&mut self) -> Result<[Client; 2]> {
        Ok(match self.protocol {
            Protocol::Grpc => {
                [self.secure.grpc().await?, self.plain.connect().await?].map(Client::Grpc)
            }
            Protocol::Kafka => [
                Connection::new(self.secure.kafka_with_certificate()?.connect(0).await?),
                Connection::new(connect_from(0, self.plain.kafka_address()).await?),
            ]
            .map(Client::Kafka),
        })
    }

    async fn measure(
        &mut self,
        what: &str,
        report: &mut Report,
        mut work: impl AsyncFnMut(Client) -> Result<Outcome>,
    ) -> Result<()> {
        let pids = [self.secure.broker.pid()?, self.plain.pid()?];
        let [mut rates, mut costs]: [[Vec<f64>; 2]; 2] = Default::default();
        for round in 0..=self.rounds {
            for (side, client) in self.connect().await?.into_iter().enumerate() {
                let meter = CpuMeter::start(pids[side])?;
                let outcome = work(client).await?;
                // The first round is a warm-up.
                if round > 0 {
                    rates[side].push(outcome.gb_per_second());
                    costs[side].push(meter.per_gb(outcome.bytes)?.0);
                }
            }
        }
        let (rates, costs) = (rates.map(median), costs.map(median));
        let figures = |side: usize| {
            format!(
                "{:.2} GB/s, broker {:.2} CPU s/GB",
                rates[side], costs[side]
            )
        };
        let protocol = match self.protocol {
            Protocol::Grpc => "gRPC",
            Protocol::Kafka => "Kafka",
        };
        report.row(
            format!("{what}, {protocol} over TLS, 1,000 ACLs"),
            figures(0),
            format!("plaintext {}", figures(1)),
            format!(
                "{}, {:+.2} s/GB",
                percent(rates[0] / rates[1]),
                costs[0] - costs[1]
            ),
        );
        Ok(())
    }
}

pub(super) async fn run(
    protocol: Protocol,
    settings: &Settings,
    report: &mut Report,
) -> Result<()> {
    let mut both = Comparison {
        protocol,
        secure: SecureNode::start(settings).await?,
        plain: settings.broker().await?,
        rounds: settings.rounds,
    };
    both.plain.create_topic(TOPIC, 1).await?;
    let load = Load {
        topic: TOPIC.to_owned(),
        partitions: 1,
        batch: batches::largest(1024, 1 << 20)?,
        batches: settings.amount(512),
        in_flight: 16,
    };
    let mut end = 0;
    let produce = async |client| {
        let outcome = match client {
            Client::Grpc(client) => load::produce(client, load.clone()).await?,
            Client::Kafka(client) => client.produce(load.clone()).await?,
        };
        // Readers get the data of two rounds, which fits into the page cache.
        end = 2 * outcome.records;
        Ok(outcome)
    };
    both.measure("durable produce", report, produce).await?;
    let consume = async |client| match client {
        Client::Grpc(client) => load::replay(client, TOPIC, 0, end, true).await,
        Client::Kafka(client) => client.replay(end).await,
    };
    both.measure("consume", report, consume).await
}

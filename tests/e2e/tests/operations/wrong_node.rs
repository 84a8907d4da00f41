//! Tests a client whose first connections reach another node than their address names, as after a
//! stale answer of the DNS.

use std::{sync::Mutex, time::Duration};

use anyhow::Result;
use quipu_client::{Client, GroupConfig, ProducerConfig, Record};
use quipu_tests::scratch;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use super::{ok, start};

const PARTITIONS: u32 = 6;

#[test]
fn client_replaces_connections_that_reach_the_wrong_node() -> Result<()> {
    let dir = scratch()?;
    let cluster = start(&dir, 3);
    ok(&cluster, "topic create orders --partitions 6");
    let addresses: Vec<_> = cluster.addresses().values().cloned().collect();
    let (brokers, stale_answers) = (addresses.join(","), Mutex::new([4; 3]));
    let dial = move |address: &str| {
        let mut node = addresses.iter().position(|it| it == address).unwrap();
        if let left @ 1.. = &mut stale_answers.lock().unwrap()[node] {
            (*left, node) = (*left - 1, (node + 1) % addresses.len());
        }
        let endpoint = Endpoint::new(format!("http://{}", addresses[node])).unwrap();
        let origin = format!("http://{address}").parse().unwrap();
        endpoint.origin(origin).connect_lazy()
    };
    let work = async {
        let client = Client::with_channels(brokers.as_str(), dial)?;
        let mut member = client.group_consumer(GroupConfig::new("billing", "orders"))?;
        let tracker = member.tracker();
        let producer = client.producer(ProducerConfig::default()).await?;
        for partition in 0..PARTITIONS {
            let record = Record::new("orders").partition(partition);
            producer.send(record).await?;
            let record = member.recv().await.unwrap()?;
            assert_eq!((record.partition, record.offset.get()), (partition, 0));
            tracker.finish(&record);
        }
        Ok(member.close().await?)
    };
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(async { timeout(Duration::from_secs(120), work).await? })
}

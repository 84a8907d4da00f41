//! A worker that counts the records of each key of `in`, and writes each count to `out`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quipu_client::{
    Client, Failure, OwnedRecord, Record, State, StatefulHandler, TransformConfig, Work, Worker,
};
use quipu_testing::TestCluster;

use super::{eventually, producer};

pub(super) const GROUP: &str = "counting";
pub(super) const STATE: &str = "in.counting.state";

pub(super) struct Counter;

impl StatefulHandler for Counter {
    async fn handle(
        &self,
        work: Arc<Work>,
        state: &mut State,
    ) -> Result<Vec<OwnedRecord>, Failure> {
        let key = work.record.key_text()?;
        let count = state.json::<u64>(key)?.unwrap_or(0) + 1;
        state.set_json(key, &count)?;
        match work.record.text()? {
            "flaky" if work.attempt == 1 => return Err(Failure::transient("busy")),
            "panic" if work.attempt == 1 => panic!("expected"),
            "invalid" => return Err(Failure::permanent("no such wallet")),
            "huge" => state.set("huge", vec![0; 4 << 20]),
            "last" => state.remove(key),
            _ => {}
        }
        let output = OwnedRecord::new("out").key(key.to_owned());
        Ok(vec![output.json(&count)?])
    }
}

pub(super) async fn cluster(nodes: u64, partitions: u32) -> TestCluster {
    let cluster = TestCluster::start(nodes).await.unwrap();
    cluster.create_topic("in", partitions).await.unwrap();
    cluster.create_topic("out", 1).await.unwrap();
    cluster
}

pub(super) fn config(id: &str) -> TransformConfig {
    let mut config = TransformConfig::new(GROUP, "in", id);
    config.retry_delays = vec![Duration::from_millis(1)];
    config.commit_interval = Duration::from_millis(20);
    config.group.session_timeout = Duration::from_secs(2);
    config
}

pub(super) async fn start(client: &Client, id: &str) -> Worker {
    let starting = client.transform_with_state(config(id), Counter);
    starting.await.unwrap()
}

/// Sends records of the key `ada` to partition 0.
pub(super) async fn send(client: &Client, values: &[&str]) {
    let producer = producer(client).await;
    for value in values {
        let record = Record::new("in").partition(0).key("ada").value(value);
        producer.send(record).await.unwrap();
    }
}

/// Waits until the group has processed this many records.
pub(super) async fn processed(client: &Client, records: u64) {
    eventually(async || {
        let offsets = client.admin().list_group_offsets(GROUP).await;
        offsets.is_ok_and(|all| all.iter().map(|it| it.offset.get()).sum::<u64>() == records)
    })
    .await;
}

/// Returns the committed counts of each key.
pub(super) async fn counts(cluster: &TestCluster) -> BTreeMap<String, Vec<u64>> {
    let mut counts = BTreeMap::<_, Vec<_>>::new();
    for record in cluster.records("out").await.unwrap() {
        let key = record.key_text().unwrap().to_owned();
        counts.entry(key).or_default().push(record.json().unwrap());
    }
    counts
}

//! A state that needs many transactions and fetches.

use std::sync::Arc;

use quipu_client::{Failure, OwnedRecord, Record, State, StatefulHandler, Work};

use super::{
    counting::{STATE, cluster, config, counts, processed},
    producer,
};

const KEYS: u64 = 100_000;

fn value_of(key: &str) -> String {
    key.repeat(50)
}

/// Stores a value for each key. At a record without one, it reports how many are correct.
struct Hoard;

impl StatefulHandler for Hoard {
    async fn handle(
        &self,
        work: Arc<Work>,
        state: &mut State,
    ) -> Result<Vec<OwnedRecord>, Failure> {
        if let Ok(key) = work.record.key_text() {
            state.set(key, value_of(key));
            return Ok(Vec::new());
        }
        let mut keys = state.keys(..);
        keys.retain(|key| state.get(key) == Some(value_of(key).as_bytes()));
        Ok(vec![
            OwnedRecord::new("out").key("correct").json(&keys.len())?,
        ])
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_state_returns_after_a_crash_and_fills_a_table() {
    let cluster = cluster(1, 1).await;
    let client = cluster.client();
    let producer = producer(&client).await;
    for key in 0..KEYS {
        let record = Record::new("in").key(format!("{key:06}"));
        drop(producer.enqueue(record).await.unwrap());
    }
    producer.flush().await.unwrap();
    let worker = client.transform_with_state(config("a"), Hoard).await;
    processed(&client, KEYS).await;
    drop(worker.unwrap());

    let worker = client.transform_with_state(config("a"), Hoard).await;
    producer.send(Record::new("in")).await.unwrap();
    processed(&client, KEYS + 1).await;
    assert_eq!(counts(&cluster).await["correct"], [KEYS]);
    assert_eq!(worker.unwrap().statistics().state_keys, KEYS);

    let table = client.table(STATE, async |it| Ok(it.text()?.len())).await;
    assert_eq!(table.unwrap().statistics().keys, KEYS);
}

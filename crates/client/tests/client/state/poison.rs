//! A worker with state stops at a record that always fails, and an operator can skip just that one.

use std::{sync::Arc, time::Duration};

use quipu_client::{
    Failure, GroupOffset, Offset, OwnedRecord, State, StatefulHandler, Tick, TransformConfig, Work,
};

use super::{
    counting::{Counter, GROUP, cluster, config, counts, processed, send, start},
    soon,
};

async fn stop_and_skip(value: &str) {
    let cluster = cluster(1, 1).await;
    let client = cluster.client();
    send(&client, &["x", "x", value, "x"]).await;
    // The records then share a transaction.
    let patient = TransformConfig {
        commit_interval: Duration::from_secs(1),
        ..config("a")
    };
    let worker = client.transform_with_state(patient, Counter).await;
    let error = soon(worker.unwrap().wait()).await.unwrap_err().to_string();
    let command = "`quipu group reset-offsets counting --topic in --partition 0 --to 3`";
    assert!(error.contains("in/0 at offset 2"), "{error}");
    assert!(error.contains(command), "{error}");
    processed(&client, 2).await;

    let (admin, after) = (client.admin(), [GroupOffset::new("in", 0, Offset::new(3))]);
    admin.alter_group_offsets(GROUP, &after).await.unwrap();
    let _worker = start(&client, "a").await;
    processed(&client, 4).await;
    assert_eq!(counts(&cluster).await["ada"], [1, 2, 3]);
}

#[tokio::test]
async fn the_records_before_one_that_fails_are_committed() {
    stop_and_skip("invalid").await;
}

#[tokio::test]
async fn the_record_whose_state_is_too_large_is_found() {
    stop_and_skip("huge").await;
}

/// After a record, its tick has output that no topic accepts.
struct HugeTick;

impl StatefulHandler for HugeTick {
    async fn handle(&self, _: Arc<Work>, state: &mut State) -> Result<Vec<OwnedRecord>, Failure> {
        state.set("seen", "yes");
        Ok(Vec::new())
    }

    async fn tick(&self, _: Tick, state: &mut State) -> Result<Vec<OwnedRecord>, Failure> {
        let huge = |_| OwnedRecord::new("out").value(vec![0; 4 << 20]);
        Ok(Vec::from_iter(state.get("seen").map(huge)))
    }
}

#[tokio::test]
async fn no_record_is_blamed_for_a_tick() {
    let cluster = cluster(1, 1).await;
    let client = cluster.client();
    send(&client, &["x"]).await;
    let ticking = TransformConfig {
        commit_interval: Duration::MAX,
        tick_interval: Duration::from_millis(20),
        ..config("a")
    };
    let worker = client.transform_with_state(ticking, HugeTick).await;
    let error = soon(worker.unwrap().wait()).await.unwrap_err().to_string();
    assert!(error.contains("of a tick cannot be written"), "{error}");
    processed(&client, 1).await;
}

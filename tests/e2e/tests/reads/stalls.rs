//! A broker that stalls delays its clients, and fails none of them.

use std::time::Duration;

use anyhow::Result;
use quipu_client::{Client, Offset};
use quipu_tests::{Cluster, Launch, scratch};

/// Longer than two connections wait for their pings, and than a new client retries a closed port.
const STALL: Duration = Duration::from_secs(5);

#[allow(clippy::disallowed_methods, reason = "the sleep is the stall")]
#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_and_a_new_command_outlast_a_stall() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t", "--partitions", "1"], b"")?;
    let admin = Client::connect(broker.grpc()).await?.admin();
    broker.signal("STOP")?;
    let deleting = tokio::spawn(async move { admin.delete_topic("t").await });
    std::thread::scope(|scope| {
        let listing = scope.spawn(|| broker.client_ok(&["topic", "list"], b""));
        std::thread::sleep(STALL);
        broker.signal("CONT")?;
        listing.join().unwrap()
    })?;
    deleting.await??;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn records_are_deleted_although_their_leader_hangs() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    cluster.client_ok(&["topic", "create", "t", "--partitions", "1"], b"")?;
    cluster.client_ok(&["produce", "t"], b"a\nb\nc\n")?;
    let admin = Client::connect(cluster.node(1)?.grpc()).await?.admin();
    admin.transfer_leader("t", 0, 2).await?;
    admin.delete_records("t", 0, Some(Offset::new(1))).await?;
    cluster.node(2)?.signal("STOP")?;
    let start = admin.delete_records("t", 0, Some(Offset::new(2))).await?;
    assert_eq!(start, Offset::new(2));
    assert_eq!(admin.delete_records("t", 0, None).await?, Offset::new(3));
    Ok(())
}

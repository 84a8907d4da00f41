//! The start of a share group in a partition that its topic has gained.

use std::net::Ipv4Addr;

use quipu_broker::api::{AcquireMode, GroupId, MemberId, Origin, Receive, Retries, Session};
use quipu_model::{Offset, PartitionId, batch::Record, partition_for_key};

use super::*;

async fn send_to(session: &Session, partition: u32, partitions: u32) {
    let mut keys = (0..).map(|number: u32| number.to_string());
    let key = keys.find(|it| partition_for_key(it.as_bytes(), partitions) == partition);
    let record = Record {
        offset: Offset::ZERO,
        timestamp: session.now(),
        key: key.map(Bytes::from),
        value: None,
        headers: Vec::new(),
    };
    let sent = session.queues().send("orders", &[record]).await.unwrap();
    assert!(sent[0].is_ok(), "{sent:?}");
}

/// Returns the offsets that a group with the default settings gets from its first complete fetch.
async fn fetch(session: &Session, group: &str, partition: u32) -> Vec<u64> {
    let (group, member) = (GroupId::new(group).unwrap(), MemberId::generate("test"));
    loop {
        let request = Receive {
            group: &group,
            member: &member,
            topic: "orders",
            partition: PartitionId::new(partition),
            max_records: 10,
            max_bytes: 1 << 20,
            mode: AcquireMode::Strict,
            retries: Retries::Separated,
        };
        match session.share_groups().receive(request).await {
            Ok(received) if received.progress.is_some() => {
                let offsets = received.acquired.iter().flat_map(|it| it.range.offsets());
                return offsets.map(Offset::get).collect();
            }
            Err(error) => assert!(error.reason.is_retryable(), "{error}"),
            Ok(_) => {}
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_group_that_is_older_than_a_partition_reads_it_from_its_start() {
    let mut node = Node::start(|_| {}, KafkaConfig::default()).await;
    let mut session = None;
    node.broker.attach(|api| {
        let origin = Origin::plaintext(Ipv4Addr::LOCALHOST.into());
        let caller = api.authenticator(origin).without_credentials().unwrap();
        session = Some(api.session(caller, "test"));
        async move { api.stopping().await }
    });
    let session = session.unwrap();
    connect(node.address).await.create("orders").await;
    send_to(&session, 0, 1).await;
    assert!(fetch(&session, "old", 0).await.is_empty());
    for partitions in [2, 3] {
        let adding = session.topics().add_partitions("orders", partitions, &[]);
        adding.await.unwrap();
        send_to(&session, partitions - 1, partitions).await;
    }
    for partition in [1, 2] {
        assert_eq!(fetch(&session, "old", partition).await, [0]);
        assert!(fetch(&session, "new", partition).await.is_empty());
    }
    drop(session);
    node.broker.shutdown().await.unwrap();
}

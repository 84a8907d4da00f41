//! The dead letters of a share group without settings for them.

use std::net::Ipv4Addr;

use quipu_broker::api::{Letter, Origin, QueueName};
use quipu_model::{Offset, PartitionId, batch::split_batches};

use super::*;

fn records(batches: Bytes) -> Vec<quipu_model::batch::Record> {
    let batches = split_batches(batches).map(Result::unwrap);
    let records = batches.flat_map(|it| it.records().unwrap());
    records.map(Result::unwrap).collect()
}

impl Client {
    /// Returns nothing while the topic does not exist.
    async fn read(&mut self, topic: &'static str) -> Vec<quipu_model::batch::Record> {
        let mut request = fetch_at(0, 100);
        request.topics[0].topic = topic.into();
        let encode = |w: &mut Writer| request.encode(w, FETCH_VERSION);
        self.send((FetchRequest::KEY, FETCH_VERSION), 1, encode)
            .await;
        let mut body = Reader::new(self.receive().await.1);
        let mut response = FetchResponse::decode(&mut body, FETCH_VERSION).unwrap();
        let batches = response.responses[0].partitions.remove(0).records;
        records(batches.unwrap_or_default())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_record_becomes_a_dead_letter_and_returns_only_to_its_group() {
    let mut node = Node::start(|_| {}, KafkaConfig::default()).await;
    let mut session = None;
    node.broker.attach(|api| {
        let origin = Origin::plaintext(Ipv4Addr::LOCALHOST.into());
        let caller = api.authenticator(origin).without_credentials().unwrap();
        session = Some(api.session(caller, "test"));
        async move { api.stopping().await }
    });
    let mut admin = connect(node.address).await;
    admin.prepare(2).await;
    let mut member = Member::join(node.address, "first").await;
    assert_eq!(member.fetch().await, [(0, 1), (1, 1)]);
    assert_eq!(member.acknowledge(0, ACCEPT).await, 0);
    for delivery in 2..=5 {
        assert_eq!(member.acknowledge(1, RELEASE).await, 0);
        assert_eq!(member.fetch().await, [(1, delivery)]);
    }
    assert_eq!(member.acknowledge(1, RELEASE).await, 0);
    let forwarding = async {
        while admin.share_offsets().await != (2, 0) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(120), forwarding).await;
    waited.unwrap();
    let mut record = admin.read("orders.g.dead").await.remove(0);
    assert_eq!(record.value.as_deref(), Some(&b"a"[..]));

    (record.offset, record.value) = (Offset::new(1), Some("redriven".into()));
    let letters = [Letter {
        record,
        origin_timestamp: TimestampMs::NONE,
    }];
    let (session, queue) = (session.unwrap(), QueueName::new("orders", "g").unwrap());
    let redriving = session
        .queues()
        .redrive(&queue, PartitionId::new(0), &letters);
    assert_eq!(redriving.await.unwrap(), [true]);
    let request = member.fetch_request(60_000);
    let mut response = member.send_fetch(&request).await;
    member.epoch += 1;
    let batches = response.responses[0].partitions.remove(0).records;
    let delivered = records(batches).into_iter().map(|it| (it.offset, it.value));
    assert!(delivered.eq([(Offset::new(1), Some("redriven".into()))]));
    assert_eq!(member.acknowledge(1, ACCEPT).await, 0);
    assert_eq!(admin.share_offsets().await, (2, 0));
    assert_eq!(admin.read("orders").await.len(), 2);
    drop(session);
    node.broker.shutdown().await.unwrap();
}

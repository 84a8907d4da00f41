use quipu_proto::v1::{FetchRequest, log_client::LogClient};
use quipu_tests::{Cluster, scratch};

use super::{consume, is_healthy_and_still, ok, produce, until, with};

#[test]
fn consumer_reads_in_its_rack_and_waits_there() {
    let dir = scratch().unwrap();
    let mut cluster = Cluster::prepare(dir.path().to_owned()).unwrap();
    for node in 1..=3 {
        cluster
            .spawn_with(node, |it| with(it, &format!("--rack zone-{node}")))
            .unwrap();
    }
    (1..=3).for_each(|node| cluster.wait_ready(node).unwrap());
    ok(&cluster, "topic create orders");
    ok(
        &cluster,
        "cluster reassign orders --partition 0 --replicas 1,2,3",
    );
    until(&cluster, "topic describe orders", |it| {
        it["partition_states"][0]["leader"]["id"] == 1
    });
    produce(&cluster, "orders", 0..100);
    until(&cluster, "cluster status", is_healthy_and_still);

    assert_eq!(
        consume(&cluster, "orders --client-rack zone-3"),
        Vec::from_iter(0..100)
    );
    let has_served = |node| {
        cluster
            .node(node)
            .unwrap()
            .metric("quipu_fetched_bytes_total")
            .unwrap()
            > 0.0
    };
    assert_eq!([1, 2, 3].map(has_served), [false, false, true]);

    let follower = format!("http://{}", cluster.addresses()[&3]);
    let beyond = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let channel = tonic::transport::Endpoint::new(follower)
            .unwrap()
            .connect()
            .await
            .unwrap();
        let request = FetchRequest {
            topic: "orders".into(),
            offset: 5000,
            rack: "zone-3".into(),
            ..FetchRequest::default()
        };
        LogClient::new(channel)
            .fetch(request)
            .await
            .unwrap()
            .into_inner()
    });
    assert_eq!((beyond.batches.len(), beyond.next_offset), (0, Some(5000)));

    cluster.take(3).unwrap().kill().unwrap();
    for rack in ["zone-3", "elsewhere"] {
        assert_eq!(
            consume(&cluster, &format!("orders --client-rack {rack}")).len(),
            100
        );
    }
}

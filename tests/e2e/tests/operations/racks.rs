use quipu_proto::v1::{FetchRequest, log_client::LogClient};
use quipu_tests::{Cluster, scratch};

use super::{consume, eventually, is_healthy_and_still, ok, produce, until, with};

#[test]
fn consumer_reads_in_its_rack_and_only_the_leader_judges_offsets() {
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

    let (runtime, addresses) = (
        tokio::runtime::Runtime::new().unwrap(),
        cluster.addresses().clone(),
    );
    let fetch = |node: u64, offset| {
        let endpoint = tonic::transport::Endpoint::new(format!("http://{}", addresses[&node]));
        let mut log = LogClient::new(runtime.block_on(endpoint.unwrap().connect()).unwrap());
        let request = FetchRequest {
            topic: "orders".into(),
            offset,
            rack: "zone-3".into(),
            ..FetchRequest::default()
        };
        let answer = runtime.block_on(log.fetch(request));
        answer
            .map(|it| it.get_ref().next_offset)
            .map_err(|it| it.message().to_owned())
    };
    eventually("a referral", || {
        fetch(1, 100).is_err_and(|it| it.contains("node 3 has a replica"))
    });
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

    assert_eq!(fetch(3, 100), Ok(Some(100)));
    for (node, reason) in [(3, "leader"), (1, "out of range")] {
        let error = fetch(node, 5000).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }

    cluster.take(3).unwrap().kill().unwrap();
    for rack in ["zone-3", "elsewhere"] {
        assert_eq!(
            consume(&cluster, &format!("orders --client-rack {rack}")).len(),
            100
        );
    }
}

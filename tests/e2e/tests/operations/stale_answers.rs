use quipu_proto::v1::{
    ListOffsetsRequest,
    list_offsets_request::{At, Latest},
    log_client::LogClient,
};
use quipu_tests::scratch;
use tonic::transport::Endpoint;

use super::{consume, eventually, json, ok, produce, start};

#[test]
fn node_without_a_quorum_serves_records_but_names_no_end() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 3);
    ok(&cluster, "topic create orders");
    produce(&cluster, "orders", 0..10);
    let topic = json(&cluster, "topic describe orders");
    let leader = topic["partition_states"][0]["leader"]["id"]
        .as_u64()
        .unwrap();
    for node in (1..=3).filter(|it| *it != leader) {
        cluster.take(node).unwrap().kill().unwrap();
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let endpoint = Endpoint::new(format!("http://{}", cluster.addresses()[&leader])).unwrap();
    let log = LogClient::new(runtime.block_on(endpoint.connect()).unwrap());
    let look_up = |at, allow_stale| {
        let request = ListOffsetsRequest {
            topic: "orders".into(),
            at: Some(at),
            allow_stale,
            ..ListOffsetsRequest::default()
        };
        let answer = runtime.block_on(log.clone().list_offsets(request));
        answer
            .map(|it| it.get_ref().offset)
            .map_err(|it| it.message().to_owned())
    };

    for at in [At::Latest(Latest {}), At::TimestampMs(i64::MAX)] {
        eventually("the refusal of an unconfirmed end", || {
            look_up(at, false).is_err_and(|it| it.contains("quorum is lost"))
        });
        assert_eq!(look_up(at, true), Ok(10));
    }
    assert_eq!(look_up(At::TimestampMs(0), false), Ok(0));
    assert_eq!(consume(&cluster, "orders --allow-stale").len(), 10);
    let range = "orders --from 7 --to 9 --allow-stale";
    assert_eq!(consume(&cluster, range), [7, 8]);
}

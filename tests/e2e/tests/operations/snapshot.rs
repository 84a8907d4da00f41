use std::fs;

use quipu_tests::{Broker, Launch, scratch};

use super::words;

#[test]
fn start_has_the_same_metadata_with_a_snapshot_a_damaged_one_and_none() {
    let dir = scratch().unwrap();
    let file = dir.path().join("metadata-image");
    let run = |broker: &Broker, command: &str| broker.client_ok(&words(command), b"").unwrap();
    let mut broker = Launch::dev(dir.path()).start().unwrap();
    for command in [
        "cluster config --set num.partitions=4",
        "topic create orders --partitions 2 --config retention.ms=86400000 --config compression.type=lz4",
        "queue create jobs",
        "push create orders --url http://127.0.0.1:9/orders",
        "quota set billing --produce 1MiB --requests 50%",
        "quota set --address 192.0.2.7 --connections 5",
    ] {
        run(&broker, command);
    }
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = quipu_client::Client::connect(broker.grpc()).await.unwrap();
        for rate in 1..=1000 {
            let change = quipu_client::QuotaChange {
                fetch_bytes_per_second: Some(rate << 20),
                ..Default::default()
            };
            client.admin().alter_quota(change).await.unwrap();
        }
    });
    run(&broker, "topic create later");
    let state = |broker: &Broker| {
        [
            "cluster config",
            "topic list",
            "quota list",
            "push list",
            "queue describe jobs",
        ]
        .map(|it| run(broker, it))
    };
    let before = state(&broker);
    let changes: [fn(&std::path::Path); 3] = [
        |file| assert!(file.exists()),
        |file| fs::write(file, b"damaged").unwrap(),
        |file| drop(fs::remove_file(file)),
    ];
    for change in changes {
        broker.terminate().unwrap();
        change(&file);
        broker = Launch::dev(dir.path()).start().unwrap();
        assert_eq!(state(&broker), before);
        assert!(run(&broker, "cluster history").contains("created topic orders"));
    }
}

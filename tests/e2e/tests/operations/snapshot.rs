use std::{fs, path::Path};

use quipu_tests::{Broker, Cluster, Launch, scratch};

use super::{consume, eventually, ok, produce, with, words};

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
    let changes: [fn(&Path); 3] = [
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

/// Returns whether a file in a directory or below it contains a text.
fn has(path: &Path, text: &str) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|it| has(&it.path(), text)),
        Err(_) => fs::read(path).is_ok_and(|it| String::from_utf8_lossy(&it).contains(text)),
    }
}

#[test]
fn the_log_loses_deleted_secrets_and_nodes_that_were_away_follow() {
    let dir = scratch().unwrap();
    let mut cluster = Cluster::prepare(dir.path().to_owned()).unwrap();
    let start = |cluster: &mut Cluster, nodes: &[u64]| {
        for node in nodes {
            let quick = |launch| with(launch, "--erase-within 10s");
            cluster.spawn_with(*node, quick).unwrap();
        }
        nodes.iter().for_each(|it| cluster.wait_ready(*it).unwrap());
    };
    start(&mut cluster, &[1, 2, 3]);
    for topic in ["orders", "deleted"] {
        ok(&cluster, &format!("topic create {topic} --partitions 1"));
    }
    produce(&cluster, "orders", 0..100);
    let input = b"IBAN-of-ada\n";
    cluster.client_ok(&["produce", "deleted"], input).unwrap();
    let url = "http://127.0.0.1:9/token-of-ada";
    ok(
        &cluster,
        &format!("push create orders --group hook --url {url}"),
    );
    eventually("the copy", || has(&cluster.data(3), "IBAN-of-ada"));
    eventually("the secret", || has(&cluster.data(3), "token-of-ada"));

    cluster.take(3).unwrap().kill().unwrap();
    ok(&cluster, "push delete orders --group hook --yes");
    ok(&cluster, "topic delete deleted --yes");
    ok(&cluster, "topic create later --replication-factor 2");
    let is_erased = |cluster: &Cluster, node| !has(&cluster.data(node), "-of-ada");
    eventually("the erasure", || (1..=2).all(|it| is_erased(&cluster, it)));
    start(&mut cluster, &[3, 4]);
    eventually("the erasure on node 3", || is_erased(&cluster, 3));

    for node in 1..=4 {
        cluster.take(node).unwrap().kill().unwrap();
        drop(fs::remove_file(cluster.data(node).join("metadata-image")));
    }
    start(&mut cluster, &[1, 2, 3, 4]);
    assert_eq!(consume(&cluster, "orders"), Vec::from_iter(0..100));
    for node in 1..=4 {
        let node = cluster.node(node).unwrap();
        let run = |command| node.client_ok(&words(command), b"").unwrap();
        let (topics, history) = (run("topic list"), run("cluster history"));
        assert!(topics.contains("later") && !topics.contains("deleted"));
        for change in ["formed the cluster", "deleted topic deleted"] {
            assert_eq!(history.matches(change).count(), 1, "{history}");
        }
    }
}

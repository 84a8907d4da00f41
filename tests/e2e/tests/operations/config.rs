use quipu_tests::{Launch, scratch};

use super::{assert_refused, with, words};

#[test]
fn settings_of_the_cluster_apply_at_once_and_survive_a_restart() {
    let dir = scratch().unwrap();
    let launch = || {
        with(
            Launch::dev(&dir.path().join("data")),
            "--default-partitions 2",
        )
        .start()
        .unwrap()
    };
    let broker = launch();
    let ok = |command: &str| broker.client_ok(&words(command), b"").unwrap();
    let refused =
        |command: &str, reason| assert_refused(broker.client(&words(command), b""), reason);
    ok("topic create first");
    assert!(ok("topic describe first --json").contains(r#""partitions":2"#));
    ok("cluster config --set num.partitions=6 --set delete.topic.enable=false");
    ok("topic create second --config retention.ms=5000");
    assert!(ok("topic describe second --json").contains(r#""partitions":6"#));
    refused("topic delete first", "the cluster forbids it");
    refused("cluster config --set num.partitions=0", "from 1 to 10000");
    refused(
        "cluster config --set default.replication.factor=2",
        "has 1 node(s)",
    );
    refused("cluster config --set compression.type=lz5", "use one of");
    refused("cluster config --set retention.ms=1", "log.retention.ms");

    // Only the topic without its own retention is affected.
    let shorten = "cluster config --set log.retention.ms=60000";
    for topic in ["first", "second"] {
        broker.client_ok(&["produce", topic], b"a\n").unwrap();
    }
    refused(shorten, "of topic first\nerror: nothing was changed");
    ok(&format!("{shorten} --dry-run"));
    assert!(!ok("topic describe first").contains("=60000"));
    ok(&format!("{shorten} --yes"));
    broker.kill().unwrap();

    let broker = launch();
    let ok = |command: &str| broker.client_ok(&words(command), b"").unwrap();
    assert!(ok("topic describe first --json").contains(r#""retention.ms":"60000""#));
    assert!(ok("topic describe second --json").contains(r#""retention.ms":"5000""#));
    ok("cluster config --reset delete.topic.enable");
    ok("topic delete first");
}

#[test]
fn a_batch_keeps_its_codec_if_the_topics_would_make_it_too_large() {
    let dir = scratch().unwrap();
    let broker = Launch::dev(&dir.path().join("data")).start().unwrap();
    let run = |command, input: &str| broker.client_ok(&words(command), input.as_bytes()).unwrap();
    run(
        "topic create t --config compression.type=uncompressed --config max.message.bytes=2000",
        "",
    );
    let line = format!("{}\n", "knot ".repeat(2000));
    run("produce t --compression zstd", &line);
    assert_eq!(run("consume t --format raw", ""), line);
}

#[test]
fn leader_compresses_with_the_codec_of_the_topic() {
    let dir = scratch().unwrap();
    let broker = Launch::dev(&dir.path().join("data")).start().unwrap();
    let lines = format!("{}\n", "knot ".repeat(2000)).repeat(20);
    let stored_bytes = |topic: &str, codec: &str| {
        let run = |command: String, input: &str| {
            broker
                .client_ok(&words(&command), input.as_bytes())
                .unwrap()
        };
        run(
            format!("topic create {topic} --config compression.type={codec}"),
            "",
        );
        run(format!("produce {topic} --compression none"), &lines);
        assert_eq!(run(format!("consume {topic} --format raw"), ""), lines);
        let described: serde_json::Value =
            serde_json::from_str(&run(format!("topic describe {topic} --json"), "")).unwrap();
        described["partition_states"][0]["size_bytes"]
            .as_u64()
            .unwrap() as usize
    };
    assert!(stored_bytes("plain", "producer") > lines.len());
    assert!(stored_bytes("packed", "zstd") < lines.len() / 20);
}

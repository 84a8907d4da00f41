//! The state that restore points bring back, beside the records.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use quipu_client::{Client, ClientConfig, Record, TransactionalProducerConfig};
use quipu_tests::free_address;

use super::*;

/// The Redis port of a node.
struct Redis(String);

impl Redis {
    fn new() -> Self {
        Self(free_address().unwrap().to_string())
    }

    fn option(&self) -> String {
        format!("--redis-listen={}", self.0)
    }

    /// Returns the lines of the reply.
    #[track_caller]
    fn call(&self, command: &str) -> Vec<String> {
        let parts = words(command);
        let mut request = format!("*{}\r\n", parts.len());
        request.extend(parts.iter().map(|it| format!("${}\r\n{it}\r\n", it.len())));
        request += "*1\r\n$4\r\nQUIT\r\n";
        let (mut stream, mut reply) = (TcpStream::connect(&self.0).unwrap(), String::new());
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_to_string(&mut reply).unwrap();
        assert!(!reply.starts_with('-'), "{command}: {reply}");
        reply.lines().map(str::to_owned).collect()
    }

    /// Adds an entry with one letter, and returns its id.
    fn add(&self, letter: char) -> String {
        self.call(&format!("XADD events * letter ={letter}"))
            .remove(1)
    }

    /// Returns the letters of the entries in a reply.
    #[track_caller]
    fn letters(&self, command: &str) -> String {
        let reply = self.call(command);
        reply.iter().filter_map(|it| it.strip_prefix('=')).collect()
    }

    #[track_caller]
    fn read(&self, group: &str) -> String {
        self.letters(&format!("XREADGROUP GROUP {group} one STREAMS events >"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_point_with_an_open_transaction_has_the_newest_positions_and_their_output() {
    let (dir, redis) = (scratch().unwrap(), Redis::new());
    let (old, bucket) = dev_with_bucket(dir.path(), &redis.option());
    run(&old, "topic create orders");
    run(&old, "topic create invoices");
    produce(&old, "orders", &lines(0..10));
    let deleted = redis.add('a');
    redis.add('b');
    redis.call("XGROUP CREATE events replay $");
    redis.call("XGROUP CREATE events gone 0");
    run(&old, "remote save");

    let client = Client::connect(ClientConfig::new(old.grpc()))
        .await
        .unwrap();
    let producer = async |id: &str| {
        let config = TransactionalProducerConfig {
            transaction_timeout: Duration::from_mins(15),
            ..TransactionalProducerConfig::default()
        };
        client.transactional_producer(id, config).await.unwrap()
    };
    let (mut slow, mut fast) = (producer("slow").await, producer("fast").await);
    let invoice = |value: &'static str| Record::new("invoices").value(value);
    let open = slow.begin().await.unwrap();
    open.send(invoice("open")).await.unwrap();
    let aborted = fast.begin().await.unwrap();
    aborted.send(invoice("aborted")).await.unwrap();
    aborted.abort().await.unwrap();
    produce(&old, "invoices", "plain\n");
    run(&old, "consume orders --group billing --count 7");
    run(&old, "queue create orders --from latest");
    produce(&old, "orders", &lines(10..12));
    redis.call(&format!("XDEL events {deleted}"));
    redis.call("XGROUP DESTROY events gone");
    redis.call("XGROUP DESTROY events replay");
    redis.call("XGROUP CREATE events replay 0");
    redis.call("XGROUP CREATE events late $");
    redis.add('c');
    let committed = fast.begin().await.unwrap();
    committed.send(invoice("committed")).await.unwrap();
    committed.commit().await.unwrap();
    run(&old, "remote save");
    run(&old, "remote verify");

    let redis = Redis::new();
    let new = dev(dir.path(), "new", &redis.option());
    run(
        &new,
        &format!("cluster restore --from {}", bucket.display()),
    );
    produce(&new, "invoices", "new\n");
    assert_eq!(run(&new, "consume invoices"), "plain\ncommitted\nnew\n");
    assert_eq!(run(&new, "consume orders --group billing"), lines(7..12));
    assert_eq!(run(&new, "queue receive orders --count 2"), lines(10..12));
    assert_eq!([redis.read("replay"), redis.read("late")], ["bc", "c"]);
    assert!(
        !redis
            .call("XINFO GROUPS events")
            .iter()
            .any(|it| it == "gone")
    );

    // The transaction is aborted only in that point.
    open.commit().await.unwrap();
    run(&old, "remote save");
    run(&old, "topic restore invoices --as copy");
    assert_eq!(run(&old, "consume copy"), "open\nplain\ncommitted\n");
}

#[test]
fn a_restored_stream_lacks_its_deleted_entries_its_groups_and_its_expiry() {
    let (dir, redis) = (scratch().unwrap(), Redis::new());
    let (broker, _) = dev_with_bucket(dir.path(), &redis.option());
    let ids = ['a', 'b', 'c', 'd'].map(|it| redis.add(it));
    redis.call("XGROUP CREATE events workers 0");
    redis.call("XTRIM events MAXLEN 3");
    redis.call(&format!("XDEL events {}", ids[2]));
    assert_eq!(redis.call("EXPIRE events 3600")[0], ":1");
    run(&broker, "remote save");
    run(&broker, "topic restore events --as copy");
    assert_eq!(redis.call("TTL copy")[0], ":-1");
    assert_eq!(redis.letters("XRANGE copy - +"), "bd");
    assert_eq!(redis.call("XINFO GROUPS copy")[0], "*0");
    redis.call("DEL events");
    run(&broker, "topic restore events");
    redis.add('e');
    assert_eq!(redis.letters("XRANGE events - +"), "bde");
}

#[test]
fn the_restore_of_a_topic_that_was_created_again_names_the_point_of_the_old_one() {
    let dir = scratch().unwrap();
    let (broker, _) = dev_with_bucket(dir.path(), "");
    let notes = || {
        let plan = words("topic restore orders --as copy --dry-run");
        String::from_utf8(broker.client(&plan, b"").unwrap().stderr).unwrap()
    };
    run(&broker, "topic create orders");
    for value in ["old\n", "last\n"] {
        produce(&broker, "orders", value);
        run(&broker, "remote save");
    }
    assert!(!notes().contains("created again"));
    run(&broker, "topic delete orders --yes");
    run(&broker, "remote save");
    run(&broker, "topic create orders");
    run(&broker, "remote save");

    let notes = notes();
    assert!(notes.contains("created again"), "{notes}");
    let option = notes.split('`').nth(1).unwrap();
    run(&broker, &format!("topic restore orders --as copy {option}"));
    assert_eq!(run(&broker, "consume copy"), "old\nlast\n");
}

#[test]
fn the_cluster_defaults_do_not_limit_a_restored_queue() {
    let dir = scratch().unwrap();
    let (broker, _) = dev_with_bucket(dir.path(), "");
    run(
        &broker,
        "cluster config --set log.retention.records=1 --yes",
    );
    run(&broker, "queue create jobs");
    run(&broker, "topic create events");
    run(&broker, "remote save");
    for (topic, limit) in [("jobs", -1), ("events", 1)] {
        run(&broker, &format!("topic restore {topic} --as {topic}2"));
        let described = run(&broker, &format!("topic describe {topic}2"));
        let expected = format!("retention.records={limit}\n");
        assert!(described.contains(&expected), "{described}");
    }
}

#[test]
fn a_restore_keeps_the_longer_of_two_retention_defaults() {
    let dir = scratch().unwrap();
    let (old, bucket) = dev_with_bucket(dir.path(), "");
    run(
        &old,
        "cluster config --set log.retention.bytes=5000000 --yes",
    );
    run(&old, "topic create events");
    run(&old, "remote save");
    let new = dev(dir.path(), "new", "");
    run(
        &new,
        "cluster config --set log.retention.records=1 --set log.retention.bytes=-1 --yes",
    );
    run(
        &new,
        &format!("cluster restore --from {} --yes", bucket.display()),
    );
    let described = run(&new, "topic describe events");
    for expected in ["retention.records=-1\n", "retention.bytes=-1\n"] {
        assert!(described.contains(expected), "{described}");
    }
}

#[test]
fn a_restored_stream_accepts_entries_while_the_bucket_is_down() {
    let (dir, redis) = (scratch().unwrap(), Redis::new());
    let (old, bucket) = dev_with_bucket(dir.path(), &redis.option());
    let first = redis.add('a');
    run(&old, "remote save");
    old.kill().unwrap();
    let new = dev(dir.path(), "new", "");
    run(
        &new,
        &format!("cluster restore --from {}", bucket.display()),
    );
    new.kill().unwrap();
    let (away, redis) = (dir.path().join("away"), Redis::new());
    fs::rename(&bucket, &away).unwrap();

    let new = dev(dir.path(), "new", &redis.option());
    assert!(redis.add('b') > first);
    redis.call("XADD events MAXLEN 10 * letter =c");
    fs::rename(&away, &bucket).unwrap();
    run(&new, "consume events");
    assert_eq!(redis.letters("XRANGE events - +"), "abc");
}

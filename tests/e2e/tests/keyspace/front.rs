//! What a node adds to the commands: connections, streams and settings.

use std::{net::SocketAddr, path::Path};

use quipu_tests::{Broker, Launch, free_address, scratch};

use super::Wire;

pub(super) fn start(directory: &Path, prelude: &str) -> (Broker, SocketAddr) {
    let address = free_address().unwrap();
    let launch = Launch::dev(&directory.join("data")).prelude(prelude);
    let launch = launch.argument(&format!("--redis-listen={address}"));
    (launch.start().unwrap(), address)
}

pub(super) fn run(broker: &Broker, line: &str) -> anyhow::Result<String> {
    broker.client_ok(&Vec::from_iter(line.split(' ')), b"")
}

#[test]
fn connection_has_its_own_database_watches_and_subscriptions() {
    let dir = scratch().unwrap();
    let (_broker, address) = start(dir.path(), "true");
    let [mut one, mut two] = [address; 2].map(Wire::open);
    one.expect(
        "MULTI; SET k 0; SELECT 1; PING; SET k 1; BLPOP none 0; EXEC; GET k",
        "+OK; [+OK +OK +PONG +OK nil]; 1",
    );
    two.expect(
        "GET k; SELECT 16; SELECT 1",
        "0; -ERR DB index is out of range; +OK",
    );
    for (between, reply) in [("PING", "nil; :1"), ("UNWATCH", "[+OK :0]; :0")] {
        one.expect("WATCH k", "+OK");
        two.call("INCR k");
        one.call(between);
        one.expect(
            "MULTI; SELECT 2; DEL k; EXEC; DBSIZE",
            &format!("+OK; {reply}"),
        );
    }
    one.expect_part("INFO keyspace", "db1:keys=1,expires=0");

    one.expect(
        "SUBSCRIBE news; PSUBSCRIBE n*; PING",
        "[subscribe news :1]; [psubscribe n* :2]; [pong ]",
    );
    one.expect_part("GET k", "Can't execute 'get'");
    two.expect(
        "PUBSUB NUMSUB news other; PUBSUB NUMPAT; PUBLISH news a",
        "[news :1 other :0]; :1; :2",
    );
    one.send("UNSUBSCRIBE; PUNSUBSCRIBE");
    for reply in [
        "[message news a]",
        "[pmessage n* news a]",
        "[unsubscribe news :1]",
        "[punsubscribe n* :0]",
    ] {
        assert_eq!(one.read(), reply);
    }
    two.expect("PUBLISH news b", ":0");
    one.call("HELLO 3");
    one.expect("SUBSCRIBE news; PUBLISH news c", ">[subscribe news :1]; :1");
    assert_eq!(one.read(), ">[message news c]");
}

#[test]
fn stream_keeps_its_key_and_another_topic_does_not() {
    let dir = scratch().unwrap();
    let (broker, address) = start(dir.path(), "true");
    let mut wire = Wire::open(address);
    run(&broker, "topic create retry --partitions 1").unwrap();
    wire.call("XADD s * a b");
    wire.expect("LLEN none; DEL none; DBSIZE", ":0; :0; :1");
    assert!(run(&broker, "topic describe __redis_keys").is_err());
    wire.expect(
        "TYPE retry; ZADD retry 1 job; TYPE retry; EXISTS retry s none",
        "+stream; :1; +zset; :2",
    );
    wire.expect("DEL retry; RPUSH list a; KEYS *", ":1; :1; [list s]");
    wire.expect(
        "SET other 1; DEL other retry; TYPE retry",
        "+OK; :1; +stream",
    );
    for command in [
        "LPUSH s a",
        "XADD list * a b",
        r#"EVAL "return redis.call('sadd','s',1)" 0"#,
    ] {
        wire.expect_part(command, "WRONGTYPE");
    }
    wire.expect(
        "WATCH list; MULTI; RPOP list; XLEN s; EXEC",
        "+OK; +OK; [a :1]",
    );
    wire.expect(
        "WATCH n; MULTI; XLEN s; INCR n; XLEN s; DECRBY n 3; EXEC; DEL n",
        "+OK; +OK; [:1 :1 :1 :-2]; :1",
    );
    wire.expect(
        "MULTI; XLEN s; RPUSH chat a b; LRANGE chat 0 0; LTRIM chat 1 0; EXEC",
        "+OK; [:1 :2 [a] +OK]",
    );
    wire.expect(
        "WATCH list; MULTI; XLEN s; LREM list 1 b; EXEC",
        "+OK; +OK; [:1 :0]",
    );
    wire.expect("MULTI; XLEN s; BRPOP list 0; EXEC", "+OK; [:1 nil]");
    wire.expect_part(
        "SELECT 1; SET s 1; XLEN s",
        "+OK; +OK; -REFUSED streams are topics",
    );
    wire.expect("SELECT 0; ZADD retry 1 job", "+OK; :1");
    run(
        &broker,
        "topic alter retry --config redis.stream.enable=true",
    )
    .unwrap();
    wire.expect("DEL retry; TYPE retry", ":1; +stream");
    wire.expect("SELECT 0; DEL s; SET s 1", "+OK; :1; +OK");
}

#[test]
fn full_keyspace_refuses_jobs_until_its_setting_is_raised() {
    let dir = scratch().unwrap();
    let (broker, address) = start(dir.path(), "true");
    let [mut producer, mut worker] = [address; 2].map(Wire::open);
    run(
        &broker,
        "cluster config --set quipu.keyspace.max.bytes=1048576",
    )
    .unwrap();
    let job = "x".repeat(10_000);
    let pushes = vec![format!("LPUSH jobs {job}"); 110].join("; ");
    assert!(producer.call(&pushes).contains("quipu.keyspace.max.bytes"));
    worker.expect("RPOP jobs", &job);
    let fail = r#"EVAL "return redis.call('zadd','retry',1,string.rep('x',2e5))" 0"#;
    worker.expect(fail, ":1");
    run(
        &broker,
        "cluster config --set quipu.keyspace.max.bytes=8388608",
    )
    .unwrap();
    producer.expect("CONFIG GET maxmemory", "[maxmemory 8388608]");
    assert!(!producer.call(&pushes).contains("OOM"));
}

#[test]
fn step_of_several_batches_survives_a_kill() {
    let dir = scratch().unwrap();
    let (broker, address) = start(dir.path(), "true");
    let mut wire = Wire::open(address);
    let fill = r#"EVAL "for i=1,3 do redis.call('rpush','q',string.rep(i,2^23)) end" 0"#;
    wire.expect(&format!("{fill}; SET after 1"), "nil; +OK");
    wire.expect_part("SETRANGE a 16777216 x", "-OOM the value");
    let raise = "cluster config --set quipu.keyspace.max.value.bytes=20MiB";
    run(&broker, raise).unwrap();
    wire.expect("SETRANGE a 16777216 x", ":16777217");
    broker.kill().unwrap();
    let (_broker, address) = start(dir.path(), "true");
    let last = r#"EVAL "return #redis.call('lindex','q',2)" 0"#;
    Wire::open(address).expect(
        &format!("LLEN q; {last}; GET after; STRLEN a"),
        ":3; :8388608; 1; :16777217",
    );
}

/// A script on the only thread of the runtime would let at most one entry pass for each run.
#[test]
fn endless_scripts_do_not_stop_the_topics() {
    let dir = scratch().unwrap();
    let (_broker, address) = start(dir.path(), "export TOKIO_WORKER_THREADS=1");
    let [mut looping, mut wire] = [address; 2].map(Wire::open);
    wire.call("XADD s * a b; SET runs 0");
    looping.send(&[r#"INCR runs; EVAL "while true do end" 0"#; 100].join("; "));
    assert_eq!(looping.read(), ":1");
    for number in 2..50 {
        wire.expect_part("XADD s * a b", &format!("-{number}"));
    }
    assert!(wire.call("GET runs").parse::<u32>().unwrap() < 40);
}

#[test]
fn blocked_pop_gets_a_push_that_a_deletion_follows() {
    let dir = scratch().unwrap();
    let (_broker, address) = start(dir.path(), "true");
    let [mut waiting, mut wire] = [address; 2].map(Wire::open);
    waiting.send("BLPOP q 0");
    wire.wait_for("INFO clients", "blocked_clients:1");
    wire.expect("RPUSH q a; DEL q", ":1; :0");
    assert_eq!(waiting.read(), "[q a]");
}

#[test]
fn flush_deletes_the_streams_or_nothing() {
    let dir = scratch().unwrap();
    let (broker, address) = start(dir.path(), "true");
    let mut wire = Wire::open(address);
    run(&broker, "topic create log --partitions 1").unwrap();
    let fill = "XADD s * a b; SET k 1";
    for flush in ["FLUSHDB", "FLUSHALL ASYNC", "SELECT 1; FLUSHALL; SELECT 0"] {
        wire.call(fill);
        wire.call(flush);
        wire.expect("EXISTS s k; TYPE log", ":0; +stream");
    }
    wire.call(fill);
    wire.expect_part("MULTI; FLUSHDB; EXEC", "-REFUSED");
    wire.expect("SELECT 1; FLUSHDB; SELECT 0", "+OK; +OK; +OK");
    wire.expect("FLUSHALL later", "-ERR syntax error");
    wire.expect_part(r#"EVAL "return redis.call('flushall')" 0"#, "REFUSED");
    run(&broker, "cluster config --set delete.topic.enable=false").unwrap();
    wire.expect_part("FLUSHALL", "delete.topic.enable");
    wire.expect("EXISTS s k", ":2");
}

#[test]
fn connection_sees_each_change_of_the_topic_that_it_has_just_used() {
    let dir = scratch().unwrap();
    let (broker, address) = start(dir.path(), "true");
    let mut wire = Wire::open(address);
    let add = format!("XADD s * job {}", "x".repeat(5000));
    wire.expect("TYPE s", "+none");
    Wire::open(address).call(&add);
    wire.expect("TYPE s", "+stream");
    wire.expect_part(&add, "-2");
    run(&broker, "topic alter s --config max.message.bytes=2000").unwrap();
    wire.expect_part(&add, "exceeds the 2000 bytes");
    Wire::open(address).expect("DEL s", ":1");
    wire.expect("LPUSH s a; DEL s", ":1; :1");
    wire.expect_part(&add, "-1");
}

//! Tests that a node without its peers lets go of its clients. It cannot tell a broken network from
//! dead peers, so the test kills them.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use quipu_tests::{Cluster, free_address, scratch};

use super::{consume, json, ok, produce, with};

const API_VERSIONS: &[u8] = b"\0\0\0\x0a\0\x12\0\0\0\0\0\x01\xff\xff";
const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
const LIST_QUEUES: &[u8] = b"GET /?Action=ListQueues HTTP/1.1\r\nHost: localhost\r\n\r\n";
const CONSOLE: &[u8] = b"GET /api/v1/absent HTTP/1.1\r\nHost: localhost\r\n\r\n";
const AMQP_OPEN_OK: &str = "\0\x0a\0\x29";

/// A client that stays connected for as long as the node allows it.
struct Connection(TcpStream);

impl Connection {
    fn open(address: &str, request: &[u8]) -> Self {
        let mut stream = TcpStream::connect(address).unwrap();
        // The fronts allow idle connections for longer.
        let patience = Duration::from_secs(45);
        stream.set_read_timeout(Some(patience)).unwrap();
        stream.write_all(request).unwrap();
        Self(stream)
    }

    #[track_caller]
    fn expect(mut self, text: &str) -> Self {
        let mut received = Vec::new();
        while !received.ends_with(text.as_bytes()) {
            let mut byte = [0];
            let read = self.0.read_exact(&mut byte);
            assert!(read.is_ok(), "no {text:?} in {}", received.escape_ascii());
            received.extend(byte);
        }
        self
    }

    #[track_caller]
    fn expect_end(mut self) {
        self.0.read_to_end(&mut Vec::new()).unwrap();
    }
}

/// Returns the frames with which an AMQP client without heartbeats opens its connection.
fn amqp_handshake() -> Vec<u8> {
    let methods: [&[u8]; 3] = [
        b"\0\x0a\0\x0b\0\0\0\0\x05PLAIN\0\0\0\x04\0a\0b\x05en_US",
        b"\0\x0a\0\x1f\0\x01\0\x02\0\0\0\0",
        b"\0\x0a\0\x28\x01/\0\0",
    ];
    let frames = methods.map(|it| [&[1, 0, 0, 0, 0, 0, it.len() as u8], it, &[0xce]].concat());
    [b"AMQP\0\0\x09\x01".to_vec(), frames.concat()].concat()
}

#[test]
fn node_without_its_peers_sends_clients_away_and_still_answers() {
    let dir = scratch().unwrap();
    let mut cluster = Cluster::prepare(dir.path().to_owned()).unwrap();
    let fronts = [(); 3].map(|()| [(); 3].map(|()| free_address().unwrap().to_string()));
    for (node, [amqp, redis, sqs]) in (1..).zip(&fronts) {
        let options = format!(
            "--amqp-listen={amqp} --redis-listen={redis} --sqs-listen={sqs} --console=status"
        );
        cluster.spawn_with(node, |it| with(it, &options)).unwrap();
    }
    (1..=3).for_each(|node| cluster.wait_ready(node).unwrap());
    ok(&cluster, "topic create orders");
    produce(&cluster, "orders", 0..10);
    let topic = json(&cluster, "topic describe orders");
    let leader = &topic["partition_states"][0]["leader"]["id"];
    let survivor = leader.as_u64().unwrap();
    let [amqp, redis, sqs] = &fronts[survivor as usize - 1];
    let broker = cluster.node(survivor).unwrap();
    let (kafka, http) = (broker.kafka().to_owned(), broker.http().to_owned());
    let open_kafka = || Connection::open(&kafka, API_VERSIONS).expect("\0\0\0\x01\0\0");
    let open_redis = || Connection::open(redis, PING).expect("+PONG");
    let open_amqp = || Connection::open(amqp, &amqp_handshake());
    let (of_kafka, of_redis) = (open_kafka(), open_redis());
    let of_amqp = open_amqp().expect(AMQP_OPEN_OK);

    let others = || (1..=3).filter(|it| *it != survivor);
    others().for_each(|node| cluster.take(node).unwrap().kill().unwrap());
    let lost = "the quorum is lost";
    cluster.node(survivor).unwrap().wait_unready(lost).unwrap();
    of_kafka.expect_end();
    of_redis.expect_end();
    of_amqp.expect(lost).expect_end();
    open_amqp().expect(lost).expect_end();
    for (address, request) in [(sqs, LIST_QUEUES), (&http, CONSOLE)] {
        let answered = Connection::open(address, request).expect("connection: close");
        answered.expect_end();
    }
    // No other node may be left, so new connections are served.
    drop((open_kafka(), open_redis()));
    assert!(
        consume(&cluster, "orders --allow-stale")
            .into_iter()
            .eq(0..10)
    );

    others().for_each(|node| cluster.spawn(node).unwrap());
    cluster.wait_ready(survivor).unwrap();
    open_amqp().expect(AMQP_OPEN_OK);
}

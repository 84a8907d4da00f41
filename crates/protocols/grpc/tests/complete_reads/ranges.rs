//! Times and the end `latest`.

use std::time::Duration;

use futures::TryStreamExt;
use quipu_client::{
    Assignment, Client, ClientConfig, ConsumerConfig, EndOffset, ErrorKind, Record, StartOffset,
    TransactionalProducerConfig,
};
use quipu_proto::v1::{self, read_request::Start};

use super::{Setup, TOPIC, before, since};
use crate::plain::client::{self as plain, read_request};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const KEPT: [(&str, &str); 2] = [("segment.bytes", "65536"), ("retention.ms", "-1")];

#[tokio::test]
async fn times_select_late_and_early_records() {
    let mut setup = Setup::new(&KEPT).await;
    let mut times: Vec<_> = (0..600).map(|it| it * MINUTE).collect();
    // Neither the first nor the greatest timestamp of a batch shows a late record inside of it.
    (times[105], times[555], times[250]) = (500 * MINUTE, 130 * MINUTE, 249 * MINUTE - 1);
    setup.write_times(&times, 20).await;
    for _ in 0..2 {
        for (from, to) in [(100, 200), (0, 130), (131, 249), (240, 501), (599, 700)] {
            let range = from * MINUTE..to * MINUTE;
            let read = setup.read(
                ConsumerConfig::default(),
                since(range.start),
                before(range.end),
            );
            let expected: Vec<_> = times
                .iter()
                .copied()
                .filter(|it| range.contains(it))
                .collect();
            assert_eq!(read.await.unwrap(), expected, "{from}..{to}");
        }
        setup = setup.restart().await;
    }
    let by_offsets = ConsumerConfig {
        exact_times: false,
        ..ConsumerConfig::default()
    };
    let read = setup.read(by_offsets, since(100 * MINUTE), before(200 * MINUTE));
    assert_eq!(read.await.unwrap(), times[100..105]);

    // The cursor of `Read` remembers the time.
    let (records, mut read) = (plain::Client::of(&setup.node).await, Vec::new());
    let mut start = Start::TimestampMs(500 * MINUTE);
    loop {
        let request = v1::ReadRequest {
            start: Some(start),
            max_bytes: 4000,
            ..read_request(TOPIC, 0)
        };
        let page = records.read(request).await.unwrap();
        read.extend(page.records.iter().map(v1::StoredRecord::timestamp_ms));
        if page.next_offset == page.end_offset {
            break;
        }
        start = Start::Cursor(page.cursor);
    }
    times.retain(|it| *it >= 500 * MINUTE);
    assert_eq!(read, times);
    setup.node.stop().await;
}

#[tokio::test]
async fn an_exact_hour_of_an_ordered_month_costs_no_more_than_its_offsets() {
    let setup = Setup::new(&KEPT).await;
    let times: Vec<_> = (0..30 * 24 * 12).map(|it| it * 5 * MINUTE).collect();
    setup.write_times(&times, 100).await;
    let mut bytes = Vec::new();
    for exact_times in [true, false] {
        let mut consumer = setup.client.consumer(ConsumerConfig {
            exact_times,
            ..ConsumerConfig::default()
        });
        let hour = Assignment::new(TOPIC, 0, since(48 * HOUR)).until(before(49 * HOUR));
        consumer.assign([hour]).await.unwrap();
        let records: Vec<_> = (&mut consumer).try_collect().await.unwrap();
        assert_eq!(records.len(), 12);
        bytes.push(consumer.statistics().fetched_bytes);
    }
    assert_eq!(bytes[0], bytes[1]);
    setup.node.stop().await;
}

#[tokio::test]
async fn a_read_to_latest_waits_for_an_open_transaction_until_its_timeout() {
    let setup = Setup::new(&[]).await;
    setup.write_times(&[1], 1).await;
    let config = TransactionalProducerConfig::default();
    let other = setup.client.transactional_producer("other", config);
    let mut other = other.await.unwrap();
    let transaction = other.begin().await.unwrap();
    transaction
        .send(Record::new(TOPIC).value("x"))
        .await
        .unwrap();
    setup.write_times(&[2], 1).await;

    let (from, to) = (StartOffset::Earliest, EndOffset::Latest);
    let impatient = ConsumerConfig {
        awaits_transactions: false,
        ..ConsumerConfig::default()
    };
    assert_eq!(setup.read(impatient, from, to).await.unwrap(), [1]);
    let records = plain::Client::of(&setup.node).await;
    let page = records.read(read_request(TOPIC, 0)).await.unwrap();
    assert_eq!((page.next_offset, page.end_offset), (1, 3));

    let hasty = Client::connect(ClientConfig {
        request_timeout: Duration::from_secs(2),
        ..ClientConfig::new(&setup.node.grpc_address().to_string())
    });
    let mut waiting = setup.client.consumer(ConsumerConfig::default());
    let mut failing = hasty.await.unwrap().consumer(ConsumerConfig::default());
    for consumer in [&mut waiting, &mut failing] {
        let all = Assignment::new(TOPIC, 0, from).until(to);
        consumer.assign([all]).await.unwrap();
    }
    let error = failing.try_collect::<Vec<_>>().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    assert!(error.to_string().contains("open transaction"), "{error}");
    transaction.abort().await.unwrap();
    let times = waiting
        .map_ok(|it| it.timestamp.get())
        .try_collect::<Vec<_>>();
    assert_eq!(times.await.unwrap(), [1, 2]);
    setup.node.stop().await;
}

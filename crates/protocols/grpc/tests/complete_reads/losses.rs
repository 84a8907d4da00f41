//! Retention, the removal of tombstones, and topics that are created again.

use std::time::Duration;

use futures::TryStreamExt;
use quipu_client::{
    Assignment, Consumer, ConsumerConfig, Cursor, EndOffset, Error, ErrorReason, GroupConfig,
    Offset, Record, StartOffset,
};
use quipu_proto::v1::{self, read_request::Start};
use tokio::time::{Instant, sleep};

use super::{PATIENCE, Setup, TOPIC, before, since, skipping};
use crate::plain::client::{self as plain, delete_before, read_request};

const COMPACTED: [(&str, &str); 4] = [
    ("cleanup.policy", "compact"),
    ("segment.ms", "1000"),
    ("delete.retention.ms", "100"),
    ("min.cleanable.dirty.ratio", "0"),
];

fn assert_loss(error: &Error, what: &str) {
    assert!(error.is(ErrorReason::OffsetOutOfRange), "{error}");
    assert!(error.loss().unwrap().contains(what), "{error}");
}

fn read_from(start: Start) -> v1::ReadRequest {
    v1::ReadRequest {
        start: Some(start),
        max_bytes: 1,
        ..read_request(TOPIC, 0)
    }
}

impl Setup {
    async fn write_keys(&self, keys: &[&str], value: Option<&str>) {
        for key in keys {
            let record = Record::new(TOPIC).key(*key);
            let record = value.into_iter().fold(record, |it, value| it.value(value));
            self.producer.send(record).await.unwrap();
        }
    }

    async fn consumer(&self, start: StartOffset) -> Consumer {
        let mut consumer = self.client.consumer(ConsumerConfig::default());
        let rest = Assignment::new(TOPIC, 0, start).until(EndOffset::Latest);
        consumer.assign([rest]).await.unwrap();
        consumer
    }

    /// Deletes a key, and waits until compaction has removed its tombstone.
    async fn erase(&self, key: &str) {
        self.write_keys(&[key], None).await;
        let deadline = Instant::now() + PATIENCE;
        loop {
            // Compaction can overtake this reader too.
            let records = self.consumer(StartOffset::Earliest).await;
            let keys = records.map_ok(|it| it.key.unwrap()).try_collect::<Vec<_>>();
            if keys.await.is_ok_and(|all| all.iter().all(|it| it != key)) {
                return;
            }
            assert!(Instant::now() < deadline, "the tombstone stays");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns the key of the next record of the group "g", and commits it.
    async fn next_of_group(&self) -> Result<String, Error> {
        let mut member = self.client.group_consumer(GroupConfig::new("g", TOPIC))?;
        let tracker = member.tracker();
        let record = member.recv().await.unwrap();
        record.iter().for_each(|it| tracker.finish(it));
        member.close().await?;
        Ok(record?.key_text()?.to_owned())
    }
}

#[tokio::test]
async fn only_a_reader_that_began_before_a_tombstone_fails_after_its_removal() {
    let setup = Setup::new(&COMPACTED).await;
    setup.write_keys(&["a", "b", "c", "d"], Some("1")).await;
    setup.erase("a").await;
    let setup = setup.restart().await;

    // These readers begin after the removal, and continue in several steps before its offset.
    let mut consumer = setup.consumer(StartOffset::Earliest).await;
    consumer.recv().await.unwrap().unwrap();
    let cursor = consumer.cursor(TOPIC, 0).unwrap();
    let cursor: Cursor = cursor.to_string().parse().unwrap();
    let admin = setup.client.admin();
    admin.check_cursor(TOPIC, 0, cursor).await.unwrap();
    let records = plain::Client::of(&setup.node).await;
    let first = records.read(read_from(Start::Offset(0))).await.unwrap();
    let next = read_from(Start::Cursor(first.cursor));
    assert_eq!(
        records.read(next.clone()).await.unwrap().records[0].key(),
        b"c"
    );
    for key in ["b", "c"] {
        assert_eq!(setup.next_of_group().await.unwrap(), key);
    }
    let mut token = records.consumer(TOPIC, false).await;
    for key in [b"b", b"c"] {
        let polled = records.records(&mut token, 1).await.unwrap();
        assert_eq!(polled.records[0].key(), key);
        token = polled.consumer;
    }
    // A bare offset can come from a reader that has the value of "a".
    let bare = admin.check_cursor(TOPIC, 0, Cursor::at(cursor.offset));
    assert_loss(&bare.await.unwrap_err(), "has removed tombstones");

    setup.erase("b").await;
    let checked = admin.check_cursor(TOPIC, 0, cursor).await;
    assert_loss(&checked.unwrap_err(), "between the offsets 2 and 6");
    let error = setup.next_of_group().await.unwrap_err();
    assert_loss(&error, "tombstones");
    assert!(error.to_string().contains("reset-offsets g --topic t"));
    for error in [
        records.read(next.clone()).await.unwrap_err(),
        records.records(&mut token, 1).await.unwrap_err(),
    ] {
        assert!(error.message.contains("tombstones") && error.message.contains("skip_deleted"));
    }
    let (start, end) = (StartOffset::Cursor(cursor), EndOffset::Latest);
    assert_eq!(setup.read(skipping(), start, end).await.unwrap().len(), 2);
    let skip_deleted = true;
    let skipped = records.read(v1::ReadRequest {
        skip_deleted,
        ..next
    });
    assert_eq!(skipped.await.unwrap().records[0].key(), b"c");
    setup.node.stop().await;
}

#[tokio::test]
async fn a_group_fails_for_deleted_records_also_before_its_first_one() {
    let setup = Setup::new(&[]).await;
    let mut idle = setup
        .client
        .group_consumer(GroupConfig::new("g", TOPIC))
        .unwrap();
    let (_tracker, caught_up) = (idle.tracker(), idle.caught_up());
    tokio::select! {
        record = idle.recv() => panic!("{record:?}"),
        result = caught_up => result.unwrap(),
    }
    idle.close().await.unwrap();
    setup.write_keys(&["a", "b", "c"], Some("1")).await;
    delete_before(&setup.node, TOPIC, 2).await;
    let error = setup.next_of_group().await.unwrap_err();
    assert_loss(&error, "has deleted the offsets 0 to 1");
    setup.node.stop().await;
}

#[tokio::test]
async fn a_time_fails_exactly_if_a_deleted_record_has_reached_it() {
    let mut setup = Setup::new(&[("segment.bytes", "4096"), ("retention.ms", "-1")]).await;
    let mut times: Vec<i64> = (1000..1200).collect();
    setup.write_times(&times, 20).await;
    times[5] = 1350;
    times[6..].iter_mut().for_each(|it| *it += 200);
    setup.write_times(&times, 20).await;
    // The second deletion takes the segment of the record with the early clock.
    for (deleted, newest) in [(110, 1109), (300, 1350)] {
        delete_before(&setup.node, TOPIC, deleted).await;
        for _ in 0..2 {
            let read = |config, time| setup.read(config, since(time), before(2000));
            let error = read(ConsumerConfig::default(), newest).await.unwrap_err();
            assert_loss(&error, "records were deleted");
            let whole = read(ConsumerConfig::default(), newest + 1).await.unwrap();
            assert_eq!(whole, read(skipping(), newest + 1).await.unwrap());
            assert!(read(skipping(), 0).await.unwrap().len() as u64 == 400 - deleted);
            setup = setup.restart().await;
        }
    }
    setup.node.stop().await;
}

#[tokio::test]
async fn a_stored_position_does_not_pass_for_one_in_a_new_topic() {
    let setup = Setup::new(&[]).await;
    setup.write_keys(&["a", "b"], Some("1")).await;
    let mut consumer = setup.consumer(StartOffset::Earliest).await;
    while consumer.recv().await.transpose().unwrap().is_some() {}
    let cursor = consumer.cursor(TOPIC, 0).unwrap();
    setup.node.delete(TOPIC).await;
    setup.node.create(TOPIC, 1).await;
    let (config, two) = (
        ConsumerConfig::default(),
        StartOffset::Offset(Offset::new(2)),
    );
    let error = setup
        .read(config, two, EndOffset::Latest)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("past its end"), "{error}");

    let records = plain::Client::of(&setup.node).await;
    records.fill(TOPIC, &["c", "d", "e"]).await;
    let checked = setup.client.admin().check_cursor(TOPIC, 0, cursor).await;
    assert!(checked.unwrap_err().is(ErrorReason::UnknownTopic));
    let read = records.read(read_from(Start::Cursor(cursor.to_string())));
    assert_eq!(plain::reason(read.await), ErrorReason::UnknownTopic);
    setup.node.stop().await;
}

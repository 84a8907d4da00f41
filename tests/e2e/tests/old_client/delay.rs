//! `Delayed` and `DelayRelay`.

use std::time::SystemTime;

use anyhow::Result;
use futures::StreamExt;
use quipu_client::{
    Assignment, Client, ConsumerConfig, ConsumerRecord, DelayRelay, Delayed, ErrorReason,
    GroupOffset, NewTopic, Offset, OffsetAt, ProducerConfig, Record, Start, TimestampMs,
    borrow_headers,
};

use super::run;

fn in_ms(ms: i64) -> TimestampMs {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
    TimestampMs::new(now.as_millis() as i64 + ms)
}

async fn create(client: &Client, topic: &str) -> Result<()> {
    let topic = NewTopic::new(topic).partitions(1);
    client.admin().create_topic(topic).await?;
    Ok(())
}

async fn reminder(client: &Client, offset: u64) -> Result<ConsumerRecord> {
    let mut consumer = client.consumer(ConsumerConfig::default());
    let start = Start::Offset(Offset::new(offset));
    consumer
        .assign([Assignment::new("reminders", 0, start)])
        .await?;
    Ok(consumer.next().await.unwrap()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_record_arrives_when_it_is_due() {
    run(async |client| {
        create(client, "reminders").await?;
        let relay = DelayRelay::start(client, &["reminders"]).await?;
        let delayed = Delayed::new(client).await?;

        let overdue = Record::new("reminders").value(b"overdue");
        delayed.send_at(overdue, in_ms(-1)).await?;
        let admin = client.admin();
        let end = admin.list_offset("reminders", 0, OffsetAt::Latest).await?;
        assert_eq!(end.offset, Offset::new(1));

        let due = in_ms(1000);
        let record = Record::new("reminders").partition(7).value(b"pay");
        delayed.send_at(record, due).await?;
        assert_eq!(reminder(client, 1).await?.value.unwrap(), "pay");
        assert!(in_ms(0) >= due);

        let refused = delayed.send_at(Record::new("nowhere"), in_ms(60_000)).await;
        assert!(refused.unwrap_err().is(ErrorReason::UnknownTopic));
        Ok(relay.close().await?)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_publishes_the_records_that_an_old_relay_has_left() {
    run(async |client| {
        create(client, "reminders").await?;
        create(client, "reminders.delay.10s").await?;
        let producer = client.producer(ProducerConfig::default()).await?;
        let due = in_ms(2000);
        let time = due.get().to_string();
        let headers = [
            ("own", Some(&b"x"[..])),
            ("quipu-due-ms", Some(time.as_bytes())),
            ("quipu-deliver-at-ms", Some(time.as_bytes())),
        ];
        for value in ["relayed", "left"] {
            let record = Record::new("reminders.delay.10s").key(b"ada");
            let record = record.value(value.as_bytes()).headers(&headers);
            producer.send(record).await?.await?;
        }
        let progress = [GroupOffset::new("reminders.delay.10s", 0, Offset::new(1))];
        let admin = client.admin();
        admin.set_group_offsets("quipu-delay", &progress).await?;

        let relay = DelayRelay::start(client, &["reminders"]).await?;
        let record = reminder(client, 0).await?;
        assert!(in_ms(0) >= due);
        assert_eq!(borrow_headers(&record.headers), headers[..1]);
        assert_eq!(record.key.unwrap(), "ada");
        assert_eq!(record.value.unwrap(), "left");
        while admin.group_offsets("quipu-delay").await?[0].offset != Offset::new(2) {}
        Ok(relay.close().await?)
    })
    .await;
}

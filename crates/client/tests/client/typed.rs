//! Tests of the methods for text, JSON and Protobuf, and of their errors.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Context;
use bytes::Bytes;
use quipu_client::{
    Assignment, ConsumerConfig, ConsumerRecord, DecodeError, Error, ErrorKind, Failure, NewMessage,
    Offset, OwnedRecord, ProducerConfig, Record, Reply, StartOffset, TimestampMs,
};
use quipu_model::headers;
use serde::{Deserialize, Serialize};

use crate::fake::{Broker, ProduceBehavior, TOPIC};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Order<'a> {
    item: &'a str,
}

fn record(value: Option<&[u8]>) -> ConsumerRecord {
    ConsumerRecord {
        topic: "orders".into(),
        partition: 2,
        offset: Offset::new(7),
        timestamp: TimestampMs::new(1),
        key: None,
        value: value.map(Bytes::copy_from_slice),
        headers: vec![headers::new("h", &b"\xff"[..]), headers::new("h", "second")],
    }
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_record_returns_its_typed_value() -> anyhow::Result<()> {
    let client = Broker::start(1, |_| ProduceBehavior::Normal).client();
    let order = Order { item: "loom" };
    let message = prost_types::Duration::try_from(Duration::from_millis(1500))?;
    let producer = client.producer(ProducerConfig::default()).await?;
    let owned = OwnedRecord::new(TOPIC).key("ada").header("h", "é");
    producer.send(Record::new(TOPIC).json(&order)?).await?;
    producer.send(Record::new(TOPIC).protobuf(&message)).await?;
    producer
        .send(owned.clone().json(&order)?.as_record())
        .await?;
    producer.send(owned.protobuf(&message).as_record()).await?;
    client.queue(TOPIC).send(NewMessage::json(&order)?).await?;
    client
        .queue(TOPIC)
        .send(NewMessage::protobuf(&message))
        .await?;

    let mut consumer = client.consumer(ConsumerConfig::default());
    let all = Assignment::new(TOPIC, 0, StartOffset::Earliest);
    consumer.assign([all]).await?;
    let mut records = Vec::new();
    while records.len() < 6 {
        records.extend(consumer.next_batch().await.unwrap()?.into_records());
    }
    for pair in records.chunks(2) {
        assert_eq!(pair[0].text()?, r#"{"item":"loom"}"#);
        assert_eq!(pair[0].json::<Order<'_>>()?, order);
        assert_eq!(pair[1].protobuf::<prost_types::Duration>()?, message);
    }
    assert_eq!(records[2].key_text()?, "ada");
    assert_eq!(records[2].header_text("h")?, Some("é"));
    assert_eq!(records[2].header_text("other")?, None);
    Ok(())
}

#[test]
fn errors_name_the_record_and_the_problem() {
    let (binary, tombstone) = (record(Some(b"\xff")), record(None));
    let value = "the value of orders/2 at offset 7 is not";
    for (error, expected) in [
        (binary.text().err(), format!("{value} UTF-8 text: invalid")),
        (
            tombstone.text().err(),
            format!("{value} UTF-8 text: there is none"),
        ),
        (
            record(Some(b"{}")).json::<Order<'_>>().err(),
            format!("{value} the expected JSON: missing field `item`"),
        ),
        (
            binary.protobuf::<String>().err(),
            format!("{value} the expected Protobuf"),
        ),
        // An empty value is a valid message, but a missing one is not.
        (
            tombstone.protobuf::<String>().err(),
            format!("{value} the expected Protobuf"),
        ),
        (binary.key_text().err(), "the key of orders/2".to_owned()),
        (
            binary.header_text("h").err(),
            "the header \"h\" of orders/2".to_owned(),
        ),
        (
            Reply::from("x").json::<u8>().err(),
            "the value of the reply".to_owned(),
        ),
    ] {
        let error = error.expect(&expected).to_string();
        assert!(error.starts_with(&expected), "{error}");
    }
    let keys = BTreeMap::from([((1, 2), 3)]);
    let error = Record::new(TOPIC).json(&keys).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidArgument);
}

#[test]
fn error_quotes_little_of_a_value_and_no_control_character() {
    let json = format!(r#"{{"\u001b[2J\n{}": 1}}"#, "é".repeat(100_000));
    let error = record(Some(json.as_bytes()))
        .json::<Order<'_>>()
        .unwrap_err();
    let error = error.to_string();
    assert!(error.contains("[2J") && error.len() < 1000, "{error}");
    assert!(!error.contains(char::is_control), "{error:?}");
}

#[test]
fn undecodable_record_fails_permanently_through_any_wrapper() {
    #[derive(Debug, thiserror::Error)]
    enum Own {
        #[error(transparent)]
        Transparent(DecodeError),
        #[error("bad order")]
        Source(#[source] DecodeError),
    }

    let error = || record(None).text().unwrap_err();
    let with_context = Err::<(), _>(error()).context("billing").unwrap_err();
    for (failure, prefix) in [
        (Failure::from(error()), ""),
        (Error::from(error()).into(), ""),
        (anyhow::Error::from(error()).into(), ""),
        (anyhow::Error::from(Error::from(error())).into(), ""),
        (with_context.into(), "billing: "),
        (Own::Transparent(error()).into(), ""),
        (Own::Source(error()).into(), "bad order: "),
    ] {
        assert_eq!(failure, Failure::Permanent(format!("{prefix}{}", error())));
    }
    assert!(!Error::from(error()).is_retryable());

    // The handler may have parsed something other than its record.
    let other = "x".parse::<u8>().unwrap_err();
    assert!(matches!(other.into(), Failure::Transient(_)));
}

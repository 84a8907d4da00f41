//! The framed format in the Rust client.

use anyhow::{Context, Result};
use quipu_client::{
    Assignment, Client, ConsumerRecord, Record, Schema, SchemaFormat, SchemaReference, StartOffset,
};
use serde::{Deserialize, Serialize};

use super::{MONEY, NOTE, PRICE, Site, order};

#[derive(Clone, PartialEq, Serialize, Deserialize, prost::Message)]
struct Money {
    #[prost(int64, tag = "1")]
    cents: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct First {}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: i32,
    price: Money,
    note: Option<String>,
}

/// Lacks some fields of [`Order`], and has another one.
#[derive(Debug, PartialEq, Deserialize)]
struct OtherVersion {
    id: i64,
    city: Option<String>,
}

async fn store(client: &Client, record: Record<'_>) -> Result<ConsumerRecord> {
    client
        .producer(Default::default())
        .await?
        .send(record)
        .await?;
    let mut consumer = client.consumer(Default::default());
    consumer
        .assign([Assignment::new("t", 0, StartOffset::FromEnd(1))])
        .await?;
    Ok(consumer.recv().await.context("no record")??)
}

#[tokio::test]
async fn values_have_the_bytes_of_other_serializers_and_are_read_again() -> Result<()> {
    let site = Site::start()?;
    site.ok("topic create t")?;
    let client = Client::connect(site.broker.grpc()).await?;
    let registry = client.schemas();
    let (reader, money) = (registry.reader(), Money { cents: 3 });
    let stored = async |value: &[u8]| store(&client, Record::new("t").value(value)).await;

    registry
        .register("money", &Schema::new(SchemaFormat::Avro, MONEY))
        .await?;
    let schema = Schema::new(SchemaFormat::Avro, order(&[PRICE, NOTE].concat()))
        .with_references([SchemaReference::new("Money", "money", None)]);
    let writer = registry
        .writer(registry.register("avro", &schema).await?)
        .await?;
    let order = Order {
        id: 7,
        price: money.clone(),
        note: Some("a".into()),
    };
    assert_eq!(writer.avro(&order)?, b"\0\0\0\0\x02\x0e\x06\x02\x02a");
    assert!(writer.avro(&money).is_err() && writer.json(&order).is_err());
    let record = stored(&writer.avro(&order)?).await?;
    let value = reader.value(&record).await?;
    assert_eq!(value.avro::<Order>()?, order);
    assert_eq!(
        value.avro::<OtherVersion>()?,
        OtherVersion { id: 7, city: None }
    );
    assert!(value.protobuf::<Money>().is_err());

    let schema = Schema::new(SchemaFormat::Json, "{}");
    let writer = registry
        .writer(registry.register("json", &schema).await?)
        .await?;
    let record = stored(&writer.json(&money)?).await?;
    assert_eq!(reader.value(&record).await?.json::<Money>()?, money);

    let text = "syntax = \"proto3\"; message First {} message Money { int64 cents = 1; }";
    let version = registry
        .register("proto", &Schema::new(SchemaFormat::Protobuf, text))
        .await?;
    let guid = u128::from_str_radix(&version.guid.replace('-', ""), 16)?;
    let writer = registry.writer(version).await?;
    assert_eq!(writer.protobuf(&[0], &())?, [0, 0, 0, 0, 4, 0]);
    assert!(writer.protobuf(&[0], &money).is_err());
    let header = [&[1], &guid.to_be_bytes()[..], &[2, 2]].concat();
    let headers = [("__value_schema_id", Some(&header[..]))];
    for record in [
        stored(&writer.protobuf(&[1], &money)?).await?,
        store(
            &client,
            Record::new("t").value("\x08\x03").headers(&headers),
        )
        .await?,
    ] {
        let value = reader.value(&record).await?;
        assert_eq!(value.message_path(), [1]);
        assert_eq!(value.message_name(), Some("Money"));
        let error = value.protobuf::<First>().unwrap_err().to_string();
        assert!(error.contains("names the message Money"), "{error}");
        assert_eq!(value.protobuf::<Money>()?, money);
    }
    assert_eq!(
        site.ok("consume t --from 1 --format raw --decode")?,
        "{\"cents\":3}\n".repeat(3)
    );

    let error = reader
        .value(&stored(&[0, 0, 0, 0, 99]).await?)
        .await
        .unwrap_err();
    assert!(!error.is_retryable() && error.to_string().contains("no schema 99"));
    Ok(())
}

#[tokio::test]
async fn an_old_record_follows_the_aliases_of_the_subject_of_its_topic() -> Result<()> {
    #[derive(Debug, PartialEq, Deserialize)]
    struct Amount {
        #[serde(default)]
        amount: i64,
    }
    let site = Site::start()?;
    site.ok("topic create t")?;
    let client = Client::connect(site.broker.grpc()).await?;
    let registry = client.schemas();
    let old = Schema::new(SchemaFormat::Avro, MONEY);
    let renamed = r#"{"type": "record", "name": "Money", "fields": [
        {"name": "amount", "aliases": ["cents"], "type": "long", "default": 0}]}"#;
    let new = Schema::new(SchemaFormat::Avro, renamed);
    registry.register("another", &old).await?;
    let version = registry.register("t-value", &old).await?;
    let value = registry.writer(version).await?.avro(&Money { cents: 70 })?;
    let record = store(&client, Record::new("t").value(value)).await?;

    let early = registry.reader().with_schema(&new).await?;
    assert_eq!(
        early.value(&record).await?.avro(),
        Ok(Amount { amount: 70 })
    );
    registry.register("t-value", &new).await?;
    let read = registry.reader().value(&record).await?.avro();
    assert_eq!(read, Ok(Amount { amount: 70 }));
    Ok(())
}

//! Prints each Avro record of a topic as JSON, resolved to the schema in its header `reader`.
//!
//! Usage: quipu-avro-reader BROKER TOPIC

use std::{env, fmt};

use anyhow::{Context, Result};
use quipu_client::{Assignment, Client, EndOffset, Schema, SchemaFormat, StartOffset};
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value, json};

/// Any value. Unlike JSON's own, it takes bytes.
struct Any(Value);

impl<'de> Deserialize<'de> for Any {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(AnyVisitor).map(Self)
    }
}

struct AnyVisitor;

impl<'de> Visitor<'de> for AnyVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_bytes<E>(self, value: &[u8]) -> Result<Value, E> {
        Ok(json!({ "bytes": value }))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(Any(item)) = input.next_element()? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        let mut members = Map::new();
        while let Some((name, Any(value))) = input.next_entry()? {
            members.insert(name, value);
        }
        Ok(members.into())
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let argument = |at| env::args().nth(at).context("give a broker and a topic");
    let client = Client::connect(argument(1)?.as_str()).await?;
    let topic = argument(2)?;
    let all = Assignment::new(&topic, 0, StartOffset::Earliest).until(EndOffset::Latest);
    let mut consumer = client.consumer(Default::default());
    consumer.assign([all]).await?;
    let reader = client.schemas().reader();
    while let Some(record) = consumer.recv().await {
        let record = record?;
        let text = record.header_text("reader")?.context("no header")?;
        let schema = Schema::new(SchemaFormat::Avro, text);
        let reader = reader.with_schema(&schema).await?;
        match reader.value(&record).await?.avro() {
            Ok(Any(value)) => println!("{}", json!({ "value": value })),
            Err(error) => println!("{}", json!({ "error": error.to_string() })),
        }
    }
    Ok(())
}

//! The program of a new project. It sends 1,000 records, reads them and prints their values.

use std::{env, error::Error};

use quipu_client::{
    Assignment, Client, ConsumerConfig, EndOffset, NewTopic, ProducerConfig, Record, StartOffset,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let broker = env::args().nth(1).ok_or("pass the address of a broker")?;
    let client = Client::connect(broker.as_str()).await?;
    let topic = NewTopic::new("orders").partitions(1);
    client.admin().create_topic(topic).await?;

    let producer = client.producer(ProducerConfig::default()).await?;
    let mut deliveries = Vec::new();
    for number in 1..=1000 {
        let record = Record::new("orders").value(format!(r#"{{"order":{number}}}"#));
        deliveries.push(producer.enqueue(record).await?);
    }
    for delivery in deliveries {
        delivery.await?;
    }

    let mut consumer = client.consumer(ConsumerConfig::default());
    let partition = Assignment::new("orders", 0, StartOffset::Earliest).until(EndOffset::Latest);
    consumer.assign([partition]).await?;
    while let Some(record) = consumer.recv().await {
        println!("{}", str::from_utf8(&record?.value.unwrap_or_default())?);
    }
    Ok(())
}

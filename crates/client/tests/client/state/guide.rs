use std::sync::Arc;

use anyhow::Result;
use quipu_client::{
    Failure, NewTopic, OwnedRecord, ProducerConfig, Record, State, StatefulHandler,
    TransformConfig, Work,
};
use quipu_testing::TestCluster;

#[tokio::test]
async fn table_has_the_last_price() -> Result<()> {
    let cluster = TestCluster::start(1).await?;
    let client = cluster.client();
    let topic = NewTopic::new("prices").config("cleanup.policy", "compact");
    client.admin().create_topic(topic).await?;
    let producer = client.producer(ProducerConfig::default()).await?;
    let price = |cents: u64| Record::new("prices").key("loom").json(&cents);
    producer.send(price(1700)?).await?;

    let prices = client.table("prices", async |it| Ok(it.json::<u64>()?));
    let prices = prices.await?;
    assert_eq!(prices.get("loom")?, Some(1700));

    let stored = producer.send(price(1900)?).await?;
    prices.wait_for(stored.partition, stored.offset).await?;
    assert_eq!(prices.get("loom")?, Some(1900));
    Ok(())
}

/// Adds each payment to the balance of its wallet, and publishes that balance.
struct Balances;

impl StatefulHandler for Balances {
    async fn handle(
        &self,
        work: Arc<Work>,
        state: &mut State,
    ) -> Result<Vec<OwnedRecord>, Failure> {
        let wallet = work.record.key_text()?;
        let balance = state.json::<i64>(wallet)?.unwrap_or(0) + work.record.json::<i64>()?;
        state.set_json(wallet, &balance)?;
        let output = OwnedRecord::new("balances").key(wallet.to_owned());
        Ok(vec![output.json(&balance)?])
    }
}

#[tokio::test]
async fn balance_survives_a_restart() -> Result<()> {
    let cluster = TestCluster::start(1).await?;
    cluster.create_topic("payments", 2).await?;
    cluster.create_topic("balances", 2).await?;
    let client = cluster.client();
    let producer = client.producer(ProducerConfig::default()).await?;
    let balances = client.table("balances", async |it| Ok(it.json::<i64>()?));
    let balances = balances.await?;

    for (cents, balance) in [(500, 500), (-120, 380)] {
        // The group, the input topic, and the transactional id of this instance.
        let config = TransformConfig::new("accounting", "payments", "accounting-1");
        let worker = client.transform_with_state(config, Balances).await?;
        let payment = Record::new("payments").key("ada").json(&cents)?;
        producer.send(payment).await?;
        balances.wait_until("ada", |it| *it == balance).await?;
        worker.close().await?;
    }
    Ok(())
}

//! A consumer knows its lag and its partitions.

use quipu_client::{
    Assignment, ConsumerConfig, GroupConfig, Offset, Record, StartOffset,
    TransactionalProducerConfig,
};
use tokio::time::timeout;

use super::{PATIENCE, Setup, TOPIC};
use crate::plain::client::add_partitions;

#[tokio::test]
async fn each_partition_has_a_lag_from_the_start_and_a_consumer_catches_up() {
    let setup = Setup::new(&[]).await;
    add_partitions(&setup.node, TOPIC, 4).await;
    // Partition 1 is empty, 2 has only an aborted record, and 3 was read before.
    setup.write_times(&[1, 2, 3], 1).await;
    let last = Record::new(TOPIC).partition(3).value("x");
    setup.producer.send(last).await.unwrap();
    let config = TransactionalProducerConfig::default();
    let producer = setup.client.transactional_producer("p", config);
    let mut producer = producer.await.unwrap();
    let transaction = producer.begin().await.unwrap();
    let aborted = Record::new(TOPIC).partition(2).value("x");
    transaction.send(aborted).await.unwrap();
    transaction.abort().await.unwrap();

    let mut consumer = setup.client.consumer(ConsumerConfig::default());
    let start = |it| StartOffset::Offset(Offset::new(u64::from(it == 3)));
    let all = (0..4).map(|it| Assignment::new(TOPIC, it, start(it)));
    consumer.assign(all).await.unwrap();
    let (mut caught_up, mut count) = (consumer.caught_up(), 0);
    loop {
        tokio::select! {
            Some(record) = consumer.recv() => count += record.map(|_| 1).unwrap(),
            result = &mut caught_up => break result.unwrap(),
        }
    }
    assert_eq!(count, 3);
    let lags = consumer
        .statistics()
        .partitions
        .into_iter()
        .map(|it| it.lag);
    assert_eq!(Vec::from_iter(lags), [Some(0); 4]);

    let member = setup.client.group_consumer(GroupConfig::new("g", TOPIC));
    let mut member = member.unwrap();
    let (tracker, mut caught_up, mut count) = (member.tracker(), member.caught_up(), 0);
    loop {
        tokio::select! {
            Some(record) = member.recv() => {
                tracker.finish(&record.unwrap());
                count += 1;
            }
            result = &mut caught_up => break result.unwrap(),
        }
    }
    assert_eq!((count, member.assignment().len()), (4, 4));
    member.close().await.unwrap();
    setup.node.stop().await;
}

#[tokio::test]
async fn a_consumer_that_follows_a_topic_reads_a_new_partition_from_its_start() {
    let setup = Setup::new(&[]).await;
    let mut consumer = setup.client.consumer(ConsumerConfig::default());
    let only = Assignment::new(TOPIC, 0, StartOffset::Latest);
    consumer.assign([only]).await.unwrap();
    consumer.follow(TOPIC).unwrap();
    add_partitions(&setup.node, TOPIC, 3).await;
    let record = Record::new(TOPIC).partition(2).value("new");
    setup.producer.send(record).await.unwrap();
    let record = timeout(PATIENCE, consumer.recv()).await.unwrap();
    assert_eq!(record.unwrap().unwrap().text().unwrap(), "new");
    setup.node.stop().await;
}

//! The features of the client work with their documented rights, and outlast their tokens.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use quipu_client::{
    Assignment, Client, Consumer, ConsumerConfig, Credentials, DeadLetterFilter, DeadLetterQueue,
    ErrorReason, Failure, GroupConfig, OffsetSpec, ProducerConfig, QueueConfig, QuotaChange,
    Record, Reply, Requester, RequesterConfig, Responder, Scheduler, StartOffset, Work, Worker,
    WorkerConfig,
};
use quipu_model::acl::{
    Operation::*,
    ResourceType::{Group, Topic},
};
use tokio::{sync::mpsc, time::sleep};

use super::fixture::{GROUP, HOUR_MS, SecureNode, TOPIC, group, promptly, queue, token, topic};

async fn start_with_worker_queue() -> SecureNode {
    let secure = SecureNode::start().await;
    let config = QueueConfig::default()
        .setting("quipu.share.order", "partition")
        .setting("quipu.share.backoff.ms", "1000")
        .setting("share.delivery.count.limit", "5");
    queue(&secure.admin).create(config).await.unwrap();
    secure
}

async fn consumer(client: &Client) -> Consumer {
    let mut consumer = client.consumer(ConsumerConfig::default());
    consumer
        .assign([Assignment::new(TOPIC, 0, StartOffset::Earliest)])
        .await
        .unwrap();
    consumer
}

#[tokio::test]
async fn producers_and_consumers_need_only_write_or_read() {
    let secure = SecureNode::start().await;
    let writer = secure.user("writer", &[topic(Write)]).await;
    let producer = writer.producer(ProducerConfig::default()).await.unwrap();
    producer.send(Record::new(TOPIC).value("a")).await.unwrap();
    Scheduler::new(&writer)
        .send_after(Record::new(TOPIC).value("b"), Duration::from_millis(1))
        .await
        .unwrap();
    assert!(
        promptly(producer.send(Record::new("other")))
            .await
            .unwrap_err()
            .is_forbidden()
    );
    assert!(
        promptly(consumer(&writer).await.recv())
            .await
            .unwrap()
            .unwrap_err()
            .is_forbidden()
    );

    let reader = secure.user("reader", &[topic(Read)]).await;
    let mut consumer = consumer(&reader).await;
    for value in ["a", "b"] {
        assert_eq!(
            promptly(consumer.recv())
                .await
                .unwrap()
                .unwrap()
                .value
                .unwrap(),
            value
        );
    }
    let join = || {
        let config = GroupConfig {
            auto_commit_interval: None,
            ..GroupConfig::new(GROUP, TOPIC)
        };
        reader.group_consumer(config).unwrap()
    };
    assert!(
        promptly(join().recv())
            .await
            .unwrap()
            .unwrap_err()
            .is(ErrorReason::GroupForbidden)
    );
    secure.allow("reader", &[group(Read)]).await;
    let mut member = join();
    promptly(member.recv()).await.unwrap().unwrap();
    member.commit().await.unwrap();
    member.close().await.unwrap();
    secure.stop().await;
}

#[tokio::test]
async fn worker_creates_dead_letters_that_an_operator_redrives() {
    let secure = SecureNode::start().await;
    let (dead, progress) = ("orders.shipping.dead", "orders.shipping.dead.redrive");
    secure.send("a").await;
    let client = secure
        .user("worker", &[topic(Read), group(Read), group(AlterConfigs)])
        .await;
    let reject = |_: Arc<Work>| ready(Err(Failure::permanent("no")));
    let worker = Worker::start(&client, WorkerConfig::new(GROUP, TOPIC), reject)
        .await
        .unwrap();

    let operator = secure
        .user(
            "operator",
            &[(Read, Topic, dead), (Describe, Group, progress)],
        )
        .await;
    let (letters, all) = (
        DeadLetterQueue::new(&operator, dead),
        DeadLetterFilter::default(),
    );
    let mut found = None;
    promptly(async {
        while found.is_none() {
            if let Err(error) = letters
                .read(&all, |letter| found.replace(letter).is_none())
                .await
            {
                assert!(error.is_unknown_resource(), "{error}");
            }
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    worker.close().await.unwrap();
    secure.allow("operator", &[topic(Write)]).await;
    let mut on_prefix = super::fixture::acls("operator", &[(Read, Group, progress)]);
    on_prefix[0].pattern_type = quipu_model::acl::PatternType::Prefixed;
    secure.admin.access().create_acls(&on_prefix).await.unwrap();
    assert_eq!(letters.redrive(&all).await.unwrap().sent, 1);
    secure.stop().await;
}

#[tokio::test]
async fn requester_and_responder_each_write_one_topic_and_read_the_other() {
    let secure = start_with_worker_queue().await;
    secure
        .admin
        .admin()
        .create_topic(quipu_client::NewTopic::new("replies"))
        .await
        .unwrap();
    let server = secure
        .user(
            "server",
            &[topic(Read), group(Read), (Write, Topic, "replies")],
        )
        .await;
    let answer = |_| ready(Ok(Reply::from("pong")));
    let responder = Responder::start(&server, WorkerConfig::new(GROUP, TOPIC), answer)
        .await
        .unwrap();
    let client = secure
        .user("client", &[topic(Write), (Read, Topic, "replies")])
        .await;
    let requester = Requester::start(&client, RequesterConfig::new("replies"))
        .await
        .unwrap();
    let reply = requester
        .request(Record::new(TOPIC).value("ping"))
        .await
        .unwrap();
    assert_eq!(reply.value.unwrap(), "pong");
    responder.close().await.unwrap();
    secure.stop().await;
}

#[tokio::test]
async fn token_expiry_loses_and_repeats_no_record() {
    let secure = start_with_worker_queue().await;
    secure
        .allow("ada", &[topic(Read), topic(Write), (Read, Group, "*")])
        .await;
    let issued = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&issued);
    let credentials = Credentials::token_provider(move || {
        let is_first = counter.fetch_add(1, Ordering::Relaxed) == 0;
        ready(Ok::<_, String>(
            token("ada", if is_first { 10_000 } else { HOUR_MS }).into(),
        ))
    });
    let client = secure.connect(credentials).await.unwrap();
    let producer = client.producer(ProducerConfig::default()).await.unwrap();
    let mut consumer = consumer(&client).await;
    let mut member = client
        .group_consumer(GroupConfig::new("billing", TOPIC))
        .unwrap();
    let tracker = member.tracker();
    let (sender, mut processed) = mpsc::unbounded_channel();
    let handler = move |work: Arc<Work>| {
        ready(
            sender
                .send(work.record.value.clone())
                .map_err(Failure::permanent),
        )
    };
    let worker = Worker::start(&client, WorkerConfig::new(GROUP, TOPIC), handler)
        .await
        .unwrap();

    let (mut sent, mut sent_after_expiry) = (0, 0);
    while sent_after_expiry < 20 {
        let value = sent.to_string();
        producer
            .send(Record::new(TOPIC).value(value.clone()))
            .await
            .unwrap();
        assert_eq!(
            promptly(consumer.recv())
                .await
                .unwrap()
                .unwrap()
                .value
                .unwrap(),
            value
        );
        let record = promptly(member.recv()).await.unwrap().unwrap();
        tracker.finish(&record);
        assert_eq!(record.value.unwrap(), value);
        assert_eq!(promptly(processed.recv()).await.unwrap().unwrap(), value);
        member.commit().await.unwrap();
        sent += 1;
        sent_after_expiry += u32::from(issued.load(Ordering::Relaxed) > 1);
    }
    worker.close().await.unwrap();
    let end = client
        .admin()
        .list_offset(TOPIC, 0, OffsetSpec::Latest)
        .await
        .unwrap();
    assert_eq!(end.offset.get(), sent);
    secure.stop().await;
}

#[tokio::test]
async fn schedules_escape_neither_quotas_nor_the_acls_of_their_topic() {
    let secure = SecureNode::start().await;
    let client = secure.user("ada", &[topic(Write)]).await;
    let scheduler = Scheduler::new(&client);
    let schedule = || scheduler.send_periodically(Record::new(TOPIC), "daily", "0 0 * * *");
    schedule().await.unwrap();
    let quota = QuotaChange {
        produce_bytes_per_second: Some(1 << 20),
        ..QuotaChange::default()
    };
    secure.admin.admin().alter_quota(quota).await.unwrap();
    assert!(schedule().await.unwrap_err().is_forbidden());
    secure.allow("ada", &[topic(Alter)]).await;
    schedule().await.unwrap();

    secure.allow("ada", &[(All, Topic, "*")]).await;
    let (admin, name) = (client.admin(), "__scheduled-orders");
    for error in [
        admin.delete_topic(name).await.unwrap_err(),
        admin.add_partitions(name, 9).await.unwrap_err(),
    ] {
        assert!(error.is(ErrorReason::ClusterForbidden), "{error}");
    }
    secure.stop().await;
}

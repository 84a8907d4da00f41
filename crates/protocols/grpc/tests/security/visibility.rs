//! Lists, settings and dead letters reveal nothing that a client may not see.

use prost::Message;
use quipu_broker::NodeEvent;
use quipu_client::{
    ErrorReason, GroupOffset, Offset, Queue, QueueConfig, Record, TransactionalProducerConfig,
    monitor::{HistoryQuery, Monitor, Series, StatisticsQuery},
};
use quipu_model::acl::{Operation::*, ResourceType::Topic};

use super::{
    calls::{Caller, reason},
    fixture::{
        GROUP, SecureNode, TOPIC, TRANSACTIONAL_ID, cluster, from_now, group, queue, topic,
        transactional_id,
    },
};
use crate::{queues::client::eventually, support::fetch};

fn dead_letters_to(name: &str) -> QueueConfig {
    QueueConfig::default().setting("errors.deadletterqueue.topic.name", name)
}

#[tokio::test]
async fn lists_omit_foreign_resources() {
    let secure = SecureNode::start().await;
    for (topic, group) in [("payroll", GROUP), (TOPIC, "audit"), (TOPIC, GROUP)] {
        Queue::with_group(&secure.admin, topic, group)
            .create(QueueConfig::default())
            .await
            .unwrap();
        secure
            .admin
            .admin()
            .alter_group_offsets(group, &[GroupOffset::new(topic, 0, Offset::ZERO)])
            .await
            .unwrap();
    }
    let client = secure
        .user("ada", &[topic(Describe), group(Describe)])
        .await;
    let topics = client.admin().list_topics(true).await.unwrap();
    assert!(topics.iter().map(|it| &it.name).eq([TOPIC]), "{topics:?}");
    let groups = client.admin().list_groups().await.unwrap();
    assert!(groups.iter().map(|it| &it.group).eq([GROUP]), "{groups:?}");
    let offsets = client.admin().list_group_offsets(GROUP).await.unwrap();
    assert!(
        offsets.iter().map(|it| &it.topic).eq([TOPIC]),
        "{offsets:?}"
    );
    assert_eq!(Queue::list(&client).await.unwrap().len(), 1);
    secure.stop().await;
}

#[tokio::test]
async fn owners_omit_foreign_topics() {
    let secure = SecureNode::start().await;
    for name in ["own", "payroll"] {
        let queue = Queue::new(&secure.admin, name);
        queue.create(QueueConfig::default()).await.unwrap();
    }
    let all = secure.admin.operations().topic_owners().await.unwrap();
    assert!(all.iter().any(|it| it.topic == "payroll"), "{all:?}");
    let client = secure.user("ada", &[(Describe, Topic, "own")]).await;
    let seen = client.operations().topic_owners().await.unwrap();
    assert!(seen.iter().map(|it| &it.topic).eq(["own"]), "{seen:?}");
    secure.stop().await;
}

#[tokio::test]
async fn monitor_omits_foreign_resources() {
    let secure = SecureNode::start().await;
    for (topic, group) in [("payroll", GROUP), (TOPIC, "audit")] {
        let queue = Queue::with_group(&secure.admin, topic, group);
        queue.create(QueueConfig::default()).await.unwrap();
    }
    secure.send("order").await;
    secure.node.config().events.push(NodeEvent {
        time: from_now(0),
        is_error: true,
        message: "the store failed".to_owned(),
    });
    let (admin, query) = (secure.admin.monitor(), StatisticsQuery::default());
    let history = |series: Series, topic: &str, group: &str| HistoryQuery {
        series: vec![series.into()],
        topic: topic.to_owned(),
        group: group.to_owned(),
        ..HistoryQuery::default()
    };
    let has_values = async |monitor: &Monitor, query: &HistoryQuery| {
        let history = monitor.history(None, query).await.unwrap();
        history.columns[0].iter().any(|value| !value.is_nan())
    };
    let own = history(Series::Lag, TOPIC, GROUP);
    let foreign = [
        history(Series::Lag, TOPIC, "audit"),
        history(Series::Lag, "payroll", GROUP),
        history(Series::SizeBytes, "payroll", ""),
        history(Series::MemoryBytes, "", ""),
    ];
    for query in foreign.iter().chain([&own]) {
        eventually(async || has_values(&admin, query).await).await;
    }

    let client = secure
        .user("ada", &[topic(Describe), group(Describe)])
        .await;
    let monitor = client.monitor();
    let seen = monitor.statistics(&query).await.unwrap();
    assert!(seen.nodes.is_empty() && seen.clients.is_empty(), "{seen:?}");
    assert!(
        seen.topics.iter().map(|it| &it.topic).eq([TOPIC]),
        "{seen:?}"
    );
    let groups = seen.groups.iter().map(|it| (&*it.topic, &*it.group));
    assert!(groups.eq([(TOPIC, GROUP)]), "{seen:?}");
    assert_eq!(monitor.events(None).await.unwrap(), []);
    assert!(has_values(&monitor, &own).await);
    for query in &foreign {
        assert!(!has_values(&monitor, query).await, "{query:?}");
    }

    secure.allow("ada", &[cluster(Describe)]).await;
    assert_eq!(monitor.events(None).await.unwrap().len(), 1);
    eventually(async || {
        secure.send("order").await;
        let seen = monitor.statistics(&query).await.unwrap();
        seen.nodes.len() == 1 && seen.clients.iter().any(|it| it.user == "admin")
    })
    .await;
    secure.stop().await;
}

#[tokio::test]
async fn transactions_omit_foreign_ids_and_topics() {
    let secure = SecureNode::start().await;
    let start = |id| {
        secure
            .admin
            .transactional_producer(id, TransactionalProducerConfig::default())
    };
    start("payroll").await.unwrap();
    let mut producer = start(TRANSACTIONAL_ID).await.unwrap();
    let transaction = producer.begin().await.unwrap();
    transaction
        .send(Record::new(TOPIC).value("a"))
        .await
        .unwrap();
    let client = secure.user("ada", &[transactional_id(Describe)]).await;
    let listed = client.transactions().list(None).await.unwrap();
    assert!(
        listed
            .iter()
            .map(|it| &it.transactional_id)
            .eq([TRANSACTIONAL_ID]),
        "{listed:?}"
    );
    let described = client.transactions().describe(TRANSACTIONAL_ID).await;
    assert_eq!(described.unwrap().partitions, []);
    transaction.commit().await.unwrap();
    secure.stop().await;
}

#[tokio::test]
async fn settings_need_describe_configs() {
    let secure = SecureNode::start().await;
    let client = secure.user("ada", &[topic(Alter), group(Read)]).await;
    let (admin, queue) = (client.admin(), queue(&client));
    for (partitions, is_hidden) in [(2, true), (3, false)] {
        for settings in [
            admin
                .add_partitions(TOPIC, partitions)
                .await
                .unwrap()
                .config,
            admin.list_topics(false).await.unwrap().remove(0).config,
            admin
                .describe_topic(TOPIC)
                .await
                .unwrap()
                .topic
                .unwrap()
                .config,
            queue.describe().await.unwrap().settings,
        ] {
            assert_eq!(settings.is_empty(), is_hidden);
        }
        assert_eq!(queue.dead_letter_topic().await.is_err(), is_hidden);
        secure
            .allow("ada", &[topic(DescribeConfigs), group(DescribeConfigs)])
            .await;
    }
    secure.stop().await;
}

#[tokio::test]
async fn dead_letters_cannot_write_or_create_a_foreign_topic() {
    let secure = SecureNode::start().await;
    Queue::new(&secure.admin, "payroll")
        .create(QueueConfig::default())
        .await
        .unwrap();
    let client = secure
        .user("ada", &[topic(All), group(All), (Write, Topic, "new")])
        .await;
    for name in ["payroll", "new", "{group}", "payroll.{topic}"] {
        let error = queue(&client)
            .create(dead_letters_to(name))
            .await
            .unwrap_err();
        assert!(error.is_forbidden(), "{name}: {error}");
    }
    secure.allow("ada", &[(Write, Topic, "payroll")]).await;
    queue(&client)
        .create(dead_letters_to("payroll"))
        .await
        .unwrap();
    secure.stop().await;
}

#[tokio::test]
async fn dead_letters_cannot_copy_a_foreign_topic() {
    let secure = SecureNode::start().await;
    let client = secure
        .user(
            "ada",
            &[group(All), (All, Topic, "own"), (All, Topic, "copy")],
        )
        .await;
    // The settings of a group apply to all its topics.
    let own = Queue::with_group(&client, "own", GROUP);
    let error = own.create(dead_letters_to("copy")).await.unwrap_err();
    assert!(error.is(ErrorReason::TopicForbidden), "{error}");
    assert!(!error.to_string().contains(TOPIC), "{error}");
    secure.allow("ada", &[topic(Read)]).await;
    own.create(dead_letters_to("copy")).await.unwrap();
    secure.stop().await;
}

#[tokio::test]
async fn super_user_cannot_read_internal_topics() {
    let secure = SecureNode::start().await;
    let caller = Caller::new(&secure, secure.certs.node());
    for name in ["__cluster_metadata", "__consumer_offsets"] {
        for method in ["Fetch", "FetchRecords", "FetchStream"] {
            let request = fetch(name, 0, 0).encode_to_vec().into();
            let result = caller
                .call(&format!("/quipu.v1.Log/{method}"), request)
                .await;
            assert!(
                matches!(
                    reason(&result),
                    Some(ErrorReason::TopicForbidden | ErrorReason::UnknownTopic)
                ),
                "{result:?}"
            );
        }
        Queue::with_group(&secure.admin, name, GROUP)
            .create(QueueConfig::default())
            .await
            .unwrap_err();
    }
    secure.stop().await;
}

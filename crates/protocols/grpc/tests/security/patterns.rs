//! Patterns and descriptions of groups include only the topics that a client may describe.

use std::time::Duration;

use quipu_client::{ErrorReason, GroupConfig, GroupConsumer, NewTopic};
use quipu_model::acl::{Operation::*, ResourceType::Topic};
use tokio::time::timeout;

use super::fixture::{GROUP, SecureNode, TOPIC, acls, group, promptly, topic};

async fn wait_for_only(consumer: &mut GroupConsumer, name: &str) {
    while !consumer.assignment().iter().map(|it| &*it.0).eq([name]) {
        // A fetch can be refused before the new assignment arrives.
        if let Ok(received) = timeout(Duration::from_millis(50), consumer.recv()).await {
            assert!(received.unwrap().unwrap_err().is_forbidden());
        }
    }
}

#[tokio::test]
async fn pattern_follows_the_acls_of_its_member() {
    let secure = SecureNode::start().await;
    secure
        .admin
        .admin()
        .create_topic(NewTopic::new("payroll"))
        .await
        .unwrap();
    let ada = secure.user("ada", &[topic(Read), group(Read)]).await;
    let bob = secure
        .user("bob", &[topic(Describe), group(Describe)])
        .await;
    let mut config = GroupConfig::new(GROUP, TOPIC);
    (config.topics, config.pattern) = (Vec::new(), Some(".*".to_owned()));
    let mut consumer = ada.group_consumer(config).unwrap();
    let _tracker = consumer.tracker();
    promptly(wait_for_only(&mut consumer, TOPIC)).await;
    bob.admin().describe_group(GROUP).await.unwrap();

    secure.allow("ada", &[(Read, Topic, "payroll")]).await;
    secure
        .admin
        .access()
        .delete_acls(&acls("ada", &[topic(Read)]))
        .await
        .unwrap();
    promptly(wait_for_only(&mut consumer, "payroll")).await;
    ada.admin().describe_group(GROUP).await.unwrap();
    let error = bob.admin().describe_group(GROUP).await.unwrap_err();
    assert!(error.is(ErrorReason::TopicForbidden), "{error}");
    assert!(!error.to_string().contains("payroll"), "{error}");
    consumer.close().await.unwrap();
    secure.stop().await;
}

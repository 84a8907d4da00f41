//! Only administrators of the cluster decide which topics the brokers push, and to which URLs.

use quipu_client::{
    Client, ErrorReason, Queue, QueueConfig, SubscriptionConfig, Subscriptions, WebhookSecret,
};
use quipu_model::acl::{Operation::*, ResourceType::Topic};

use super::fixture::{GROUP, SecureNode, TOPIC, group, queue, topic};

const URL: &str = "http://127.0.0.1:1/hook";

async fn subscribe(client: &Client, url: &str) -> quipu_client::Result<()> {
    let config = SubscriptionConfig::new(url, WebhookSecret::generate());
    Subscriptions::new(client)
        .replace(TOPIC, GROUP, config)
        .await
}

/// Returns the topic and the URL of each visible subscription.
async fn listed(client: &Client) -> Vec<[String; 2]> {
    let all = Subscriptions::new(client).list().await.unwrap().into_iter();
    all.map(|it| [it.queue.unwrap().topic, it.url]).collect()
}

#[tokio::test]
async fn owner_of_a_group_cannot_redirect_or_extend_its_push_subscription() {
    let secure = SecureNode::start().await;
    subscribe(&secure.admin, URL).await.unwrap();
    let rights = [group(All), topic(All), (All, Topic, "other")];
    let owner = secure.user("owner", &rights).await;

    let refused = subscribe(&owner, "http://10.0.0.1/").await.unwrap_err();
    assert!(refused.is(ErrorReason::ClusterForbidden), "{refused}");
    let setting = QueueConfig::default().setting("quipu.push.url.any", "http://10.0.0.1/");
    let refused = queue(&owner).create(setting).await.unwrap_err();
    assert!(refused.to_string().contains("reserved"), "{refused}");
    let other = Queue::with_group(&owner, "other", GROUP);
    other.create(QueueConfig::default()).await.unwrap();
    assert_eq!(listed(&secure.admin).await, [[TOPIC, URL]]);
    let hidden = "http://127.0.0.1:1/(hidden)";
    assert_eq!(listed(&owner).await, [[TOPIC, hidden]]);

    let reader = secure.user("reader", &[group(Read), topic(Read)]).await;
    assert!(listed(&reader).await.is_empty());

    // A new topic with the same name does not inherit the subscription.
    owner.admin().delete_topic(TOPIC).await.unwrap();
    queue(&owner).create(QueueConfig::default()).await.unwrap();
    assert!(listed(&secure.admin).await.is_empty());
    secure.stop().await;
}

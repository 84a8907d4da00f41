//! Push subscriptions, with which the brokers deliver records to HTTP endpoints.
//!
//! [`Subscriptions`] manages them. An endpoint checks each request with
//! [`WebhookSecret::verify`]. `docs/webhooks.md` describes the requests.

mod secret;

use quipu_proto::v1;
pub use quipu_proto::v1::Subscription;
use secrecy::ExposeSecret;

pub use self::secret::{WebhookError, WebhookSecret};
use crate::{Client, Queue, QueueConfig, QueueName, Result, rpc};

/// The parameters of [`Subscriptions::create`].
#[derive(Clone, Debug)]
pub struct SubscriptionConfig {
    /// The `http` or `https` URL of the endpoint, in at most 2,048 bytes.
    pub url: String,
    /// The secret that signs the requests. `None` keeps that of an existing subscription.
    pub secret: Option<WebhookSecret>,
    /// The queue, whose settings control order, retries and dead letters.
    pub queue: QueueConfig,
}

impl SubscriptionConfig {
    /// Creates the parameters of a subscription with default settings.
    pub fn new(url: impl Into<String>, secret: WebhookSecret) -> Self {
        Self {
            url: url.into(),
            secret: Some(secret),
            queue: QueueConfig::default(),
        }
    }
}

/// Manages the push subscriptions of a cluster. A subscription is a [`Queue`], so a topic and a
/// group identify it. An empty group has the name of the topic.
///
/// ```
/// use quipu_client::{SubscriptionConfig, WebhookSecret};
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # let client = cluster.client();
/// # let endpoint = std::net::TcpListener::bind("127.0.0.1:0")?;
/// # let url = format!("http://{}/orders", endpoint.local_addr()?);
/// // The endpoint at `url` needs the same secret. The cluster never returns it.
/// let secret = WebhookSecret::generate();
/// let subscriptions = client.subscriptions();
/// subscriptions.create("orders", "billing", SubscriptionConfig::new(url, secret)).await?;
/// assert_eq!(subscriptions.list().await?.len(), 1);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Subscriptions {
    client: Client,
}

impl Subscriptions {
    /// Refers to the subscriptions of all topics.
    pub fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
        }
    }

    /// Creates or changes a subscription, and its queue and topic if necessary. This needs `Alter`
    /// on the cluster, and the rights to create the queue.
    ///
    /// # Errors
    /// Returns an error if a parameter is invalid, if a new subscription has no secret, if the
    /// cluster has 256 subscriptions, or if it is unavailable.
    pub async fn create(&self, topic: &str, group: &str, config: SubscriptionConfig) -> Result<()> {
        self.send(topic, group, config, false).await
    }

    /// Like [`Self::create`], but also changes the URL of a subscription, and takes the messages of
    /// a queue from its workers.
    ///
    /// # Errors
    /// Returns an error if the URL, the secret or a setting is invalid.
    pub async fn replace(
        &self,
        topic: &str,
        group: &str,
        config: SubscriptionConfig,
    ) -> Result<()> {
        self.send(topic, group, config, true).await
    }

    async fn send(
        &self,
        topic: &str,
        group: &str,
        config: SubscriptionConfig,
        replace: bool,
    ) -> Result<()> {
        let request = v1::CreateSubscriptionRequest {
            replace,
            queue: Some(config.queue.into_request(name(topic, group))),
            url: config.url,
            secret: config.secret.map(|it| it.expose_secret().to_owned()),
        };
        let cluster = self.client.cluster();
        cluster
            .call_idempotent(&rpc::queue::CREATE_SUBSCRIPTION.with(&request))
            .await
            .map(drop)
    }

    /// Returns the subscriptions, sorted by topic and group. It omits those for which the client
    /// lacks `Describe` on the topic or `DescribeConfigs` on the group.
    ///
    /// # Errors
    /// Returns an error if no broker responds.
    pub async fn list(&self) -> Result<Vec<Subscription>> {
        Ok(self.describe().await?.subscriptions)
    }

    /// Returns the subscriptions that deliver nothing, because their endpoint responded with status
    /// 410. [`Subscriptions::create`] enables them again.
    ///
    /// # Errors
    /// Returns an error if no broker responds.
    pub async fn list_disabled(&self) -> Result<Vec<QueueName>> {
        Ok(self.describe().await?.disabled)
    }

    async fn describe(&self) -> Result<v1::ListSubscriptionsResponse> {
        let call = rpc::queue::LIST_SUBSCRIPTIONS.with(&v1::ListSubscriptionsRequest {});
        self.client.cluster().call_idempotent(&call).await
    }

    /// Deletes a subscription and its queue. The topic and the dead letters stay.
    ///
    /// # Errors
    /// Returns an error if the subscription is unknown, and the errors of [`Queue::delete`].
    pub async fn delete(&self, topic: &str, group: &str) -> Result<()> {
        Queue::with_group(&self.client, topic, group)
            .find_broker()
            .await?;
        let (cluster, request) = (self.client.cluster(), name(topic, group));
        cluster
            .call_non_idempotent(&rpc::queue::DELETE_SUBSCRIPTION.with(&request))
            .await
            .map(drop)
    }
}

fn name(topic: &str, group: &str) -> QueueName {
    QueueName {
        topic: topic.to_owned(),
        group: group.to_owned(),
    }
}

//! Provides the topic of a queue or a stream. An empty topic that a reader has created is claimed.

use std::{sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use quipu_metadata::{
    Author, BrokerError, Claim, Deletion, Provision, Reason, Role, Topic, majority,
};
use quipu_model::TopicName;
use quipu_proto::peer::v1::{CloseUnclaimed, change_request::Change};
use tokio::time::Instant;

use super::Node;

/// How long a creation waits for the deletion or the claim that has its name.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Node {
    /// Creates or claims a topic if necessary, and changes the group of a queue. The reachable
    /// nodes know the result on return.
    ///
    /// # Errors
    /// Returns an error if the request is refused, or if the metadata cannot be changed now.
    pub fn provide_topic<'a>(
        &'a self,
        wanted: Provision<'a>,
        author: Author<'a>,
    ) -> BoxFuture<'a, Result<Arc<Topic>, BrokerError>> {
        Box::pin(async move {
            let (controller, name) = (self.controller()?, TopicName::new(&wanted.topic.name)?);
            let is_outdated = |error: &BrokerError| error.reason == Reason::CoordinatorLoading;
            let attempt = || async {
                let image = self.metadata.image();
                let claim = match image.topic(&name) {
                    Some(it) if wanted.owner.role != Role::Log && image.is_unclaimed(it) => {
                        self.claim(it, wanted.topic.partitions).await?
                    }
                    _ => None,
                };
                let provided = controller
                    .provide_topic(&image, &wanted, claim, author)
                    .await;
                if provided.as_ref().is_err_and(is_outdated) {
                    controller.catch_up().await?;
                }
                provided
            };
            let (topic, _) = self
                .retry(Instant::now() + TIMEOUT, is_outdated, attempt)
                .await?;
            tokio::join!(self.propagate(), self.wait_for_leaders(&topic));
            Ok(topic)
        })
    }

    /// Returns `None` if the topic has records. A topic with another number of partitions must be
    /// replaced. It is closed first, so that it acknowledges no record after the proof.
    async fn claim(
        &self,
        topic: &Topic,
        partitions: Option<u32>,
    ) -> Result<Option<Claim>, BrokerError> {
        let is_replaced = partitions.is_some_and(|it| it as usize != topic.assignments.len());
        if topic.closed_by().is_some() || !self.is_empty(topic, is_replaced).await? {
            return Ok(None);
        }
        let token = is_replaced.then(Deletion::new_token);
        if let Some(token) = token {
            self.close_unclaimed(topic, token, false).await?;
            let proof = self.is_empty(topic, true).await;
            if !matches!(proof, Ok(true)) {
                self.close_unclaimed(topic, token, true).await?;
                return proof.map(|_| None);
            }
        }
        let topic = topic.id;
        Ok(Some(Claim { topic, token }))
    }

    /// Stops or resumes the intake of an unclaimed topic.
    ///
    /// # Errors
    /// Returns an error if the metadata cannot be changed now.
    pub async fn close_unclaimed(
        &self,
        topic: &Topic,
        token: u64,
        reopens: bool,
    ) -> Result<(), BrokerError> {
        let close = CloseUnclaimed {
            topic_id: topic.id.as_bytes().to_vec().into(),
            token,
            reopens,
        };
        self.controller()?
            .change_and_wait(Change::CloseUnclaimed(close), None)
            .await
    }

    /// Returns whether a topic has never had a record, according to a majority or to all replicas
    /// of each partition. Each of them first applies the metadata that this node has.
    ///
    /// # Errors
    /// Returns an error if too few replicas answer.
    pub async fn is_empty(&self, topic: &Topic, needs_all: bool) -> Result<bool, BrokerError> {
        if self.table.log_ends(topic.id).values().any(|it| *it > 0) {
            return Ok(false);
        }
        let mut nodes: Vec<_> = topic
            .assignments
            .iter()
            .flat_map(|it| &it.replicas)
            .collect();
        nodes.sort_unstable();
        nodes.dedup();
        let reports = join_all(nodes.into_iter().map(|it| self.log_ends_on(*it, topic.id))).await;
        if reports.iter().flat_map(|it| it.values()).any(|it| *it > 0) {
            return Ok(false);
        }
        for (partition, assignment) in (0..).zip(&*topic.assignments) {
            let all = assignment.replicas.len();
            let answered = reports.iter().filter(|it| it.contains_key(&partition));
            if assignment.is_moving()
                || answered.count() < if needs_all { all } else { majority(all) }
            {
                let message = format!(
                    "topic {} was created automatically, and too few replicas confirm that it is empty: retry when its nodes run, or delete it if nobody needs its records",
                    topic.name
                );
                return Err(BrokerError::new(Reason::CoordinatorLoading, message));
            }
        }
        Ok(true)
    }
}

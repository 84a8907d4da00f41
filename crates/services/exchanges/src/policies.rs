//! Vhosts, and the policies that give arguments to queues by their names.

use std::sync::Arc;

use bytes::Bytes;
use quipu_metadata::Author;
use quipu_proto::internal::v1::{AmqpPolicy, AmqpQueue, AmqpVhost, amqp_entry};

use crate::{
    entries::{key_of, put},
    error::{ExchangeError, Refusal},
    exchanges::Exchanges,
    name_pattern::NamePattern,
    options::{Kind, Options},
    queue::{Queue, subject},
    table::Table,
};

impl Exchanges {
    /// Returns the queue with the policy that matches it at present.
    pub(crate) fn with_policy(&self, queue: &Queue) -> Result<Queue, ExchangeError> {
        let kind = match queue.options.kind {
            Kind::Classic => "classic_queues",
            Kind::Quorum => "quorum_queues",
            Kind::Stream => "streams",
        };
        let policy = self
            .topology
            .read()
            .vhost(&queue.vhost)
            .filter(|_| queue.delays_for().is_none())
            .map(|it| it.policy_for(kind, queue.name()));
        let policy = Bytes::clone(policy.unwrap_or_default().bytes());
        Queue::new(
            &queue.vhost,
            AmqpQueue {
                policy,
                ..queue.stored.clone()
            },
            queue.number,
        )
    }

    /// # Errors
    /// Returns an error if the topology is unavailable.
    pub async fn create_vhost(&self, name: &str) -> Result<(), ExchangeError> {
        self.topology.refresh().await?;
        if self.topology.read().vhost(name).is_none() {
            self.topology
                .change(put(name, amqp_entry::Kind::Root(AmqpVhost {}), Some(0)))
                .await?;
            self.topology.propagate().await;
        }
        Ok(())
    }

    /// Creates or replaces a policy. Existing queues get it from [`Self::apply_policies`].
    ///
    /// # Errors
    /// Returns an error if the policy is invalid, or if the topology is unavailable.
    pub async fn set_policy(&self, vhost: &str, policy: AmqpPolicy) -> Result<(), ExchangeError> {
        let subject = subject("policy", vhost, &policy.name);
        Options::parse(
            &Table::default(),
            &Table::stored(&policy.arguments),
            &subject,
        )?;
        Options::check_values(&Table::stored(&policy.arguments), &subject)?;
        if NamePattern::new(&policy.pattern).is_none() {
            return Err(Refusal::Precondition.error(format!("the pattern of {subject} is not a regular expression, or has back-references or look-around other than a leading ^(?!…)")));
        }
        self.topology.refresh().await?;
        let kind = amqp_entry::Kind::Policy(policy);
        if self
            .topology
            .read()
            .entries
            .get(&key_of(vhost, &kind))
            .is_none_or(|it| it.kind.as_ref() != Some(&kind))
        {
            self.topology.change(put(vhost, kind, None)).await?;
        }
        Ok(())
    }

    /// Gives each replicated queue of a vhost the policy that matches it best.
    ///
    /// # Errors
    /// Returns an error if a queue is unavailable.
    pub async fn apply_policies(
        &self,
        vhost: &str,
        author: Author<'_>,
    ) -> Result<(), ExchangeError> {
        self.topology.refresh().await?;
        let queues: Vec<_> = self
            .topology
            .read()
            .by_group
            .values()
            .filter(|it| it.vhost == vhost)
            .cloned()
            .collect();
        for queue in queues.iter().filter(|it| it.is_live() && it.owns_topic()) {
            let mut current = Arc::clone(queue);
            if let Some(rerouted) = with_route_of(queue, &self.with_policy(queue)?)? {
                current = self.change_policy(&current, rerouted, author).await?;
            }
            self.change_policy(&current, self.with_policy(&current)?, author)
                .await?;
        }
        self.topology.propagate().await;
        Ok(())
    }

    /// Changes the settings first, so that another attempt finds the entry still to be changed.
    async fn change_policy(
        &self,
        queue: &Arc<Queue>,
        changed: Queue,
        author: Author<'_>,
    ) -> Result<Arc<Queue>, ExchangeError> {
        if changed.stored.policy == queue.stored.policy {
            return Ok(Arc::clone(queue));
        }
        self.change_settings(queue, &changed, author).await?;
        let is_stored = self.topology.store_entry(&changed, |_| ()).await?;
        let current = self.topology.read().queue(&queue.vhost, queue.name());
        let current = current.filter(|it| is_stored && it.id() == queue.id());
        current.ok_or_else(|| ExchangeError::contended(queue.name()))
    }
}

/// Returns a queue with only the new dead-letter exchange of its next version, if it gets one. The
/// limits of that version would otherwise drop the backlog before its letters have their route.
fn with_route_of(queue: &Queue, next: &Queue) -> Result<Option<Queue>, ExchangeError> {
    const ROUTE: [&str; 2] = ["x-dead-letter-exchange", "x-dead-letter-routing-key"];
    let (old, new) = (&queue.options, &next.options);
    let is_same = (&old.dead_letter_exchange, &old.dead_letter_key)
        == (&new.dead_letter_exchange, &new.dead_letter_key);
    if is_same || new.dead_letter_exchange.is_none() {
        return Ok(None);
    }
    let mut policy = Table::stored(&queue.stored.policy).without(&ROUTE);
    for name in ROUTE {
        if let Some(value) = Table::stored(&next.stored.policy).get(name) {
            policy = policy.with(name, &value);
        }
    }
    let stored = AmqpQueue {
        policy: policy.finish().bytes().clone(),
        ..queue.stored.clone()
    };
    Queue::new(&queue.vhost, stored, queue.number).map(Some)
}

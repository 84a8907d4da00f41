//! Vhosts, and the policies that give arguments to queues by their names.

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

    /// Creates or replaces a policy, and applies it to the replicated queues.
    ///
    /// # Errors
    /// Returns an error if the policy is invalid, or if a queue is unavailable.
    pub async fn set_policy(
        &self,
        vhost: &str,
        policy: AmqpPolicy,
        author: Author<'_>,
    ) -> Result<(), ExchangeError> {
        let subject = subject("policy", vhost, &policy.name);
        Options::parse(
            &Table::default(),
            &Table::stored(&policy.arguments),
            &subject,
        )?;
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
        let queues: Vec<_> = self
            .topology
            .read()
            .by_group
            .values()
            .filter(|it| it.vhost == vhost)
            .cloned()
            .collect();
        for queue in queues.iter().filter(|it| it.is_live() && it.owns_topic()) {
            let changed = self.with_policy(queue)?;
            if changed.stored.policy != queue.stored.policy {
                self.change_settings(queue, &changed, author).await?;
                if !self.topology.store_entry(&changed, |_| ()).await? {
                    return Err(ExchangeError::contended(queue.name()));
                }
            }
        }
        self.topology.propagate().await;
        Ok(())
    }
}

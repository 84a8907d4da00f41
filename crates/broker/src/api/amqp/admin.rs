//! Describes the topology, and imports the definitions of RabbitMQ.

use futures::future::BoxFuture;
use quipu_exchanges::{
    DEFAULT_VHOST, Definition, Definitions, ExchangeError, Refusal, is_server_named,
};
use quipu_metadata::BrokerError;
use quipu_model::acl::Operation;
use quipu_proto::v1::{DescribeAmqpResponse, ImportAmqpResponse};

use super::AmqpCalls;
use crate::api::Resource;

impl<'a> AmqpCalls<'a> {
    /// Returns what the client may describe in the vhost, or in all vhosts if its name is empty.
    /// If `only_queue` is not empty, no other queue is listed.
    pub fn describe(
        self,
        only_queue: &'a str,
    ) -> BoxFuture<'a, Result<DescribeAmqpResponse, BrokerError>> {
        Box::pin(async move {
            let session = self.session;
            session.caller().check_authenticated()?;
            let (mut all, mut queues) = self.exchanges().describe(self.vhost).await?;
            let is_operator = session.may(Operation::Describe, Resource::Cluster);
            let sees_exchange = |vhost: &str, name: &str| {
                session.amqp(vhost).may_exchange(Operation::Describe, name)
            };
            let sees_queue = |vhost: &str, name: &str| match is_server_named(name) {
                // The name lets any client publish to the queue.
                true => session.may(Operation::Alter, Resource::Cluster),
                false => session.amqp(vhost).may_queue(Operation::Describe, name),
            };
            queues.retain(|it| {
                (only_queue.is_empty() || it.name() == only_queue)
                    && sees_queue(&it.vhost, it.name())
            });
            all.queues = self.exchanges().describe_queues(queues).await;
            all.exchanges
                .retain(|it| sees_exchange(&it.vhost, &it.name));
            all.consumers
                .retain(|it| is_operator && sees_queue(&it.vhost, &it.queue));
            all.policies.retain(|_| is_operator);
            all.bindings.retain(|it| {
                let sees_destination: &dyn Fn(&str, &str) -> bool = if it.is_to_exchange {
                    &sees_exchange
                } else {
                    &sees_queue
                };
                sees_exchange(&it.vhost, &it.source) && sees_destination(&it.vhost, &it.destination)
            });
            let has_visible = |vhost: &String| {
                all.exchanges.iter().any(|it| it.vhost == *vhost)
                    || all.queues.iter().any(|it| it.vhost == *vhost)
            };
            all.vhosts.retain(|it| is_operator || has_visible(it));
            Ok(all)
        })
    }

    /// Creates what the text defines. Entries without a vhost go to that of the request, or to `/`
    /// if its name is empty. A refused entry does not stop the others.
    pub fn import(self, text: &'a str) -> BoxFuture<'a, Result<ImportAmqpResponse, BrokerError>> {
        Box::pin(async move {
            self.session
                .check(Operation::AlterConfigs, Resource::Cluster)?;
            self.exchanges().topology.check_ready()?;
            let default = if self.vhost.is_empty() {
                DEFAULT_VHOST
            } else {
                self.vhost
            };
            let Definitions { entries, skipped } = Definitions::parse(text, default)?;
            let mut report = ImportAmqpResponse {
                skipped,
                ..ImportAmqpResponse::default()
            };
            let mut with_policies = Vec::new();
            for (vhost, definition) in entries {
                if matches!(definition, Definition::Policy(_)) && !with_policies.contains(&vhost) {
                    with_policies.push(vhost.clone());
                }
                let count = match definition {
                    Definition::Vhost => &mut report.vhosts,
                    Definition::Policy(_) => &mut report.policies,
                    Definition::Exchange(_) => &mut report.exchanges,
                    Definition::Queue(_) => &mut report.queues,
                    Definition::Binding(_) => &mut report.bindings,
                };
                let subject = subject_of(&definition);
                match self.session.amqp(&vhost).create(definition).await {
                    Ok(()) => *count += 1,
                    Err(error) if error.refusal == Refusal::Unavailable => return Err(error.into()),
                    Err(error) => report
                        .errors
                        .push(format!("{subject} {vhost:?}: {}", error.message)),
                }
            }
            // A limit drops messages at once. It must be that of the best policy of the whole file,
            // and its dead letters need their exchanges and bindings.
            for vhost in with_policies {
                match self
                    .exchanges()
                    .apply_policies(&vhost, self.session.author())
                    .await
                {
                    Ok(()) => {}
                    Err(error) if error.refusal == Refusal::Unavailable => return Err(error.into()),
                    Err(error) => report
                        .errors
                        .push(format!("policies of vhost {vhost:?}: {}", error.message)),
                }
            }
            self.session
                .caller()
                .audit_change("imported AMQP definitions");
            Ok(report)
        })
    }

    async fn create(self, definition: Definition) -> Result<(), ExchangeError> {
        if !matches!(definition, Definition::Vhost) {
            self.open().await?;
        }
        match definition {
            Definition::Vhost => self.exchanges().create_vhost(self.vhost).await,
            Definition::Policy(policy) => self.exchanges().set_policy(self.vhost, policy).await,
            Definition::Exchange(exchange) => self.declare_exchange(exchange).await,
            Definition::Queue(queue) => self.declare_queue(&queue).await.map(drop),
            Definition::Binding(binding) => self.bind(binding, true, 0).await,
        }
    }
}

fn subject_of(definition: &Definition) -> String {
    match definition {
        Definition::Vhost => "vhost".to_owned(),
        Definition::Policy(it) => format!("policy {:?} in vhost", it.name),
        Definition::Exchange(it) => format!("exchange {:?} in vhost", it.name),
        Definition::Queue(it) => format!("queue {:?} in vhost", it.name),
        Definition::Binding(it) => format!(
            "binding from {:?} to {:?} in vhost",
            it.source, it.destination
        ),
    }
}

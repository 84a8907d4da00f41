//! The rights that exchanges and the queues of AMQP need.

use quipu_exchanges::{
    ExchangeError, Message, Queue, Table, exchange_resource, is_server_named, queue_alias,
    queue_resource,
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::acl::{Operation, ResourceType};

use super::{AmqpCalls, Exchange};
use crate::api::Resource;

impl AmqpCalls<'_> {
    /// Saves an insecure node the names of the resources for each message.
    fn is_secure(self) -> bool {
        self.session.unrestricted().access.is_some()
    }

    pub(super) fn check_exchange(
        self,
        operation: Operation,
        name: &str,
    ) -> Result<(), BrokerError> {
        self.session.check(
            operation,
            Resource::Exchange(&exchange_resource(self.vhost, name)),
        )
    }

    pub(super) fn may_exchange(self, operation: Operation, name: &str) -> bool {
        self.session.may(
            operation,
            Resource::Exchange(&exchange_resource(self.vhost, name)),
        )
    }

    /// Calls `check` with the topic or the group that has the name of a queue.
    fn with_queue<T>(
        self,
        kind: ResourceType,
        name: &str,
        check: impl FnOnce(Resource<'_>) -> T,
    ) -> Result<T, BrokerError> {
        let (own, alias) = (
            queue_resource(self.vhost, name)?,
            queue_alias(self.vhost, name),
        );
        Ok(check(Resource::Queue {
            kind,
            name: own.topic.as_str(),
            alias: &alias,
        }))
    }

    pub(super) fn may_queue(self, operation: Operation, name: &str) -> bool {
        self.with_queue(ResourceType::Topic, name, |it| {
            self.session.may(operation, it)
        })
        .unwrap_or(false)
    }

    /// Checks an operation on the topic of a queue. A server-named queue has its name as a secret.
    pub(super) fn check_queue(self, operation: Operation, name: &str) -> Result<(), BrokerError> {
        match is_server_named(name) {
            true => self.session.caller().check_authenticated(),
            false => self.with_queue(ResourceType::Topic, name, |it| {
                self.session.check(operation, it)
            })?,
        }
    }

    fn check_group(self, operation: Operation, queue: &Queue) -> Result<(), BrokerError> {
        match is_server_named(queue.name()) {
            true => Ok(()),
            false => self.with_queue(ResourceType::Group, queue.name(), |it| {
                self.session.check(operation, it)
            })?,
        }
    }

    fn check_topics(self, queue: &Queue) -> Result<(), BrokerError> {
        self.check_queue(Operation::Read, queue.name())?;
        queue.options.shared_topic.iter().try_for_each(|it| {
            self.session
                .check(Operation::Read, Resource::Topic(it.as_str()))
        })
    }

    pub(super) fn check_reader(self, queue: &Queue) -> Result<(), BrokerError> {
        self.check_topics(queue)?;
        self.check_group(Operation::Read, queue)
    }

    pub(super) fn check_deletion(self, queue: &Queue) -> Result<(), BrokerError> {
        let on_topic = if queue.owns_topic() {
            Operation::Delete
        } else {
            Operation::Read
        };
        self.check_queue(on_topic, queue.name())?;
        self.check_group(Operation::Delete, queue)
    }

    /// Checks the right to publish to an exchange with routing keys that are not known yet.
    fn check_target(self, exchange: &str, key: Option<&str>) -> Result<(), BrokerError> {
        match (exchange, key) {
            ("", Some(queue)) => self.check_queue(Operation::Write, queue),
            // Such messages can reach any queue of the vhost.
            ("", None) => self
                .session
                .check(Operation::AlterConfigs, Resource::Cluster)
                .map_err(|error| {
                    let message = format!(
                        "{}; without a routing key, the default exchange leads to every queue",
                        error.message
                    );
                    BrokerError::new(Reason::ClusterForbidden, message)
                }),
            _ => self.check_exchange(Operation::Write, exchange),
        }
    }

    pub(super) fn check_new_exchange(self, new: &Exchange) -> Result<(), BrokerError> {
        self.check_exchange(Operation::Create, &new.name)?;
        let alternate = Table::parse(new.arguments.clone())
            .ok()
            .and_then(|it| it.get("alternate-exchange"));
        alternate
            .iter()
            .filter_map(|it| it.as_text())
            .try_for_each(|name| self.check_target(name, None))
    }

    /// Returns whether the client may create the topic of the queue.
    pub(super) fn check_new_queue(self, new: &Queue) -> Result<bool, BrokerError> {
        self.check_topics(new)?;
        self.check_group(Operation::AlterConfigs, new)?;
        if !is_server_named(new.name())
            && new.options.shared_topic.is_none()
            && (new.owns_topic() || new.volatile_on().is_some())
        {
            self.with_queue(ResourceType::Topic, new.name(), |it| {
                self.session.authorize_creation(it).map(drop)
            })??;
        }
        let (exchange, key) = (
            &new.options.dead_letter_exchange,
            &new.options.dead_letter_key,
        );
        exchange
            .iter()
            .try_for_each(|it| self.check_target(it, key.as_deref()))?;
        Ok(match &new.options.shared_topic {
            Some(topic) => self.session.may_create_topic(topic.as_str()),
            None => {
                self.session.may(Operation::Create, Resource::Cluster)
                    || self.may_queue(Operation::Create, new.name())
            }
        })
    }

    pub(super) fn check_publisher(self, message: &Message) -> Result<(), ExchangeError> {
        if !self.is_secure() {
            return Ok(());
        }

        match &*message.exchange {
            "" => Ok(message
                .routing_keys()
                .iter()
                .try_for_each(|key| self.check_queue(Operation::Write, key))?),
            exchange => Ok(self.check_exchange(Operation::Write, exchange)?),
        }
    }
}

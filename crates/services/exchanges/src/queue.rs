//! A queue, as its declaration describes it.

use quipu_metadata::{BrokerError, MetadataImage, Ownership, Role};
use quipu_model::NodeId;
use quipu_proto::internal::v1::{AmqpQueue, amqp_queue::State};
use quipu_queues::QueueName;

use crate::{
    error::{ExchangeError, Refusal},
    names::{is_delay_queue, queue_alias, queue_resource},
    options::{Kind, LETTER_STRATEGY, Options},
    table::Table,
};

#[derive(Clone, Debug)]
pub struct Queue {
    pub vhost: String,
    pub(crate) stored: AmqpQueue,
    /// The number of its entry, or 0 if the topology has none.
    pub(crate) number: u64,
    pub options: Options,
    /// The topic and the group. For a volatile queue, they only select the ACLs.
    pub resource: QueueName,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub waiting: u64,
    pub locked: u64,
    pub consumers: u32,
}

impl Queue {
    /// The cause with which a consumer must reject a message.
    pub const REJECTED: &str = "the consumer rejected the record";
    /// The start of the ids of the members of AMQP consumers.
    pub const MEMBER_PREFIX: &str = "amqp";

    pub(crate) fn new(vhost: &str, stored: AmqpQueue, number: u64) -> Result<Self, ExchangeError> {
        let (arguments, policy) = (
            Table::stored(&stored.arguments),
            Table::stored(&stored.policy),
        );
        let options = Options::parse(&arguments, &policy, &subject("queue", vhost, &stored.name))?;
        let mut resource = queue_resource(vhost, &stored.name)?;
        resource.topic = options.shared_topic.clone().unwrap_or(resource.topic);
        Ok(Self {
            options,
            resource,
            vhost: vhost.to_owned(),
            stored,
            number,
        })
    }

    pub fn name(&self) -> &str {
        &self.stored.name
    }

    /// Returns a number that distinguishes the queue from earlier ones with its name.
    pub fn id(&self) -> u64 {
        self.stored.id
    }

    /// Returns the node that has the queue in its memory, or `None` if it is replicated.
    pub fn volatile_on(&self) -> Option<NodeId> {
        self.stored.owner.map(|it| NodeId::new(it.node))
    }

    pub fn is_exclusive(&self) -> bool {
        self.stored.connection != 0
    }

    /// Returns whether the deletion of the queue deletes its topic.
    pub fn owns_topic(&self) -> bool {
        self.stored.owns_topic
    }

    /// Returns the role that the queue gives its own topic.
    pub(crate) fn ownership(&self) -> Ownership {
        let role = match self.options.kind {
            Kind::Stream => Role::AmqpStream,
            _ => Role::AmqpQueue,
        };
        Ownership::new(role, queue_alias(&self.vhost, self.name()))
    }

    pub(crate) fn is_live(&self) -> bool {
        self.stored.state() == State::Live
    }

    /// Returns whether the queue is being deleted through another protocol.
    pub(crate) fn is_closing(&self, image: &MetadataImage) -> bool {
        let topic = image.topic(&self.resource.topic);
        let deletion =
            topic.and_then(|it| image.group_configs.deletion(it.id, &self.resource.group));
        deletion.is_some()
    }

    pub fn missing(&self) -> ExchangeError {
        ExchangeError::missing("queue", &self.vhost, self.name())
    }

    /// Is the error for the readers of a volatile queue that has exceeded its memory. The name
    /// comes last, because AMQP cuts the text.
    pub fn overrun(&self) -> ExchangeError {
        Refusal::Precondition.error(format!("a temporary queue exceeded its share of the broker's --memory, and was deleted with its messages: consume faster, or declare it with x-max-length or as durable: {self}"))
    }

    /// Returns the exchange whose delayed messages this queue holds.
    pub(crate) fn delays_for(&self) -> Option<&str> {
        let exchange = self.options.dead_letter_exchange.as_deref();
        exchange.filter(|_| is_delay_queue(self.name()))
    }

    /// Converts an error of the topic or the group.
    pub fn explain(&self, error: BrokerError) -> ExchangeError {
        match ExchangeError::from(error) {
            error if error.refusal == Refusal::NotFound => self.missing(),
            error => error,
        }
    }

    /// # Errors
    /// Returns an error if the queue is exclusive to another connection.
    pub fn check_owner(&self, connection: u64) -> Result<(), ExchangeError> {
        match self.is_exclusive() && self.stored.connection != connection {
            true => Err(self.locked()),
            false => Ok(()),
        }
    }

    /// Refuses the arguments of a new queue that would have no effect on it.
    pub(crate) fn check_effects(&self) -> Result<(), ExchangeError> {
        let arguments = Table::stored(&self.stored.arguments);
        Options::check_values(&arguments, &self.to_string())?;
        let (kind, idle): (&str, &[&str]) = match self.options.kind {
            Kind::Stream => (
                "a stream",
                &[
                    "x-message-ttl",
                    "x-max-length",
                    "x-overflow",
                    "x-dead-letter-exchange",
                    "x-max-priority",
                    "x-delivery-limit",
                    LETTER_STRATEGY,
                ],
            ),
            _ if self.volatile_on().is_some() => (
                "a temporary queue",
                &["x-max-age", "x-delivery-limit", LETTER_STRATEGY],
            ),
            _ => ("a queue that is no stream", &["x-max-age"]),
        };
        match idle.iter().find(|it| arguments.get(it).is_some()) {
            Some(name) => Err(Refusal::Precondition.error(format!(
                "invalid arg '{name}' for {self}: it has no effect on {kind}, so leave it out"
            ))),
            None => Ok(()),
        }
    }

    pub(crate) fn locked(&self) -> ExchangeError {
        Refusal::Locked.error(format!("cannot obtain exclusive access to locked {self}: another connection has declared it, or the exclusive property differs"))
    }

    /// # Errors
    /// Returns an error if the queue has no group.
    pub fn check_readable(&self) -> Result<(), ExchangeError> {
        match self.options.kind {
            Kind::Stream => Err(Refusal::Precondition.error(format!(
                "{self} is a stream: read the topic {} with a Kafka or gRPC client",
                self.resource.topic
            ))),
            _ => Ok(()),
        }
    }

    #[cfg(test)]
    pub(crate) fn example(name: &str, arguments: &[(&str, crate::table::Value)]) -> Self {
        let table = arguments.iter().fold(
            crate::table::TableWriter::default(),
            |table, (name, value)| table.with(name, value),
        );
        let stored = AmqpQueue {
            name: name.to_owned(),
            arguments: table.finish().bytes().clone(),
            ..AmqpQueue::default()
        };
        Self::new("/", stored, 0).unwrap()
    }
}

impl std::fmt::Display for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&subject("queue", &self.vhost, self.name()))
    }
}

/// Names a queue or an exchange as RabbitMQ's errors do.
pub(crate) fn subject(kind: &str, vhost: &str, name: &str) -> String {
    format!("{kind} '{name}' in vhost '{vhost}'")
}

//! The rights that actions need on a queue.
//!
//! The broker authorizes each of its calls. Actions also check their rights in advance, so that a
//! refusal comes before any other error and leaves no partial change.

use quipu_broker::api::{QueueName, Resource, Session};
use quipu_model::acl::Operation::{self, AlterConfigs, Delete, Describe, Read, Write};

use crate::error::Result;

/// Operations on the topic and on the group of a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rights {
    topic: Operation,
    group: &'static [Operation],
}

impl Rights {
    /// The broker also requires `Write` on the topic or `Describe` on the group.
    pub(crate) const FIND: Self = Self::new(Describe, &[]);
    pub(crate) const DESCRIBE: Self = Self::new(Describe, &[Describe]);
    pub(crate) const SEND: Self = Self::new(Write, &[]);
    pub(crate) const RECEIVE: Self = Self::new(Read, &[Read]);
    /// Settings can copy messages to a dead-letter queue, so a change needs `Read`.
    pub(crate) const CONFIGURE: Self = Self::new(Read, &[Describe, AlterConfigs]);
    pub(crate) const CONFIGURE_TOPIC: Self = Self::new(AlterConfigs, &[]);
    pub(crate) const DELETE: Self = Self::new(Read, &[Delete]);
    pub(crate) const DELETE_TOPIC: Self = Self::new(Delete, &[AlterConfigs]);
    /// A move task stores its state in the settings of the group.
    pub(crate) const MOVE: Self = Self::new(Read, &[Read, AlterConfigs]);

    const fn new(topic: Operation, group: &'static [Operation]) -> Self {
        Self { topic, group }
    }

    pub(crate) fn check(self, session: &Session, queue: &QueueName) -> Result<()> {
        session.check(self.topic, Resource::Topic(queue.topic.as_str()))?;
        for operation in self.group {
            session.check(*operation, Resource::Group(&queue.group))?;
        }
        Ok(())
    }

    /// Like [`Rights::check`], without an entry in the audit log.
    pub(crate) fn are_held(self, session: &Session, queue: &QueueName) -> bool {
        let group = Resource::Group(&queue.group);
        session.may(self.topic, Resource::Topic(queue.topic.as_str()))
            && self.group.iter().all(|it| session.may(*it, group))
    }
}

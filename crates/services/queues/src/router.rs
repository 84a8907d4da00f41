//! The interface to the exchanges of AMQP, which are built on the queues.

use futures::future::BoxFuture;
use quipu_coordinator::{group::GroupId, queue::Outgoing};
use quipu_metadata::BrokerError;
use quipu_model::{TopicName, batch::Record};

/// Decides where the dead letters of AMQP queues go.
pub trait LetterRouter: Send + Sync {
    /// Routes the first letter, and later ones with the same targets. No letter overtakes another
    /// on the way to a target. If `is_resent` is set, all letters go to the targets of the first.
    fn route<'a>(
        &'a self,
        group: &'a GroupId,
        letters: &'a [(Record, &'a Outgoing)],
        is_resent: bool,
    ) -> BoxFuture<'a, Result<RoutedLetters<'a>, BrokerError>>;
}

/// Dead letters with the same targets.
pub struct RoutedLetters<'a> {
    /// The indexes of the letters that were routed, in ascending order.
    pub chosen: Vec<usize>,
    /// Whether they match no queue. They then go to the dead-letter topic of the group.
    pub is_unroutable: bool,
    /// The records for each topic.
    pub batches: Vec<(TopicName, Vec<Record>)>,
    /// Delivers the letters to the targets that are not topics.
    pub others: BoxFuture<'a, ()>,
}

impl std::fmt::Debug for RoutedLetters<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RoutedLetters")
    }
}

//! The interface to the exchanges of AMQP, which are built on the queues.

use futures::future::BoxFuture;
use quipu_coordinator::{
    group::GroupId,
    queue::{Outcomes, Outgoing},
};
use quipu_metadata::BrokerError;
use quipu_model::{TopicId, batch::Record};
use quipu_node::Records;

/// Decides where the dead letters of AMQP queues go, and accounts for their other messages.
pub trait LetterRouter: Send + Sync {
    fn route<'a>(
        &'a self,
        group: &'a GroupId,
        letters: &'a [(Record, &'a Outgoing)],
        grouping: Grouping,
    ) -> BoxFuture<'a, Result<RoutedLetters, BrokerError>>;

    /// Counts messages that have ended without an acknowledgement or a dead letter.
    fn note(&self, group: &GroupId, discarded: Discarded);
}

#[derive(Clone, Copy, Debug)]
pub enum Discarded {
    Purged(u64),
    Deleted(u64),
    /// The messages that the limits of the queue have dropped.
    Dropped(Outcomes),
}

/// The treatment of a letter whose targets differ from those of the first one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grouping {
    /// It goes to its own targets.
    Mixed,
    /// It waits for the next batch, with all later ones.
    Alike,
    /// It goes to the targets of the first, because the batch was stored with equal targets.
    Repeated,
}

/// The first letters, by target and in their order.
#[derive(Default)]
pub struct RoutedLetters {
    pub count: usize,
    /// Whether their targets differ.
    pub is_mixed: bool,
    /// The indexes of those that match no queue. They go to the dead-letter topic of the group.
    pub unroutable: Vec<usize>,
    /// The indexes of those that stay in their queue until they match one.
    pub waiting: Vec<usize>,
    /// The indexes and the records for each topic.
    pub parts: Vec<(TopicId, Vec<usize>, Box<dyn Records>)>,
    /// Delivers the letters to the targets that are not topics.
    pub others: Option<BoxFuture<'static, ()>>,
}

impl std::fmt::Debug for RoutedLetters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RoutedLetters")
    }
}

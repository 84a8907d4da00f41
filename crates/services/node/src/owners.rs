//! Asks the owner of a topic whether an append has come in time.
//!
//! An owner can end before its topic does. No reader would get the records in between, so they must
//! not be acknowledged.

use std::sync::{Arc, OnceLock, Weak};

use futures::future::BoxFuture;
use quipu_metadata::{BrokerError, Outcome, Reason, Topic};
use quipu_model::{Offset, PartitionKey};

use crate::node::Node;

/// The way in which an owner can end while its topic still takes records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It ends if it finds the topic empty.
    WhenEmpty,
    /// It stores its end, and deletes the topic later.
    BeforeTopic,
}

/// A batch that its partition has committed.
#[derive(Clone, Copy, Debug)]
pub struct StoredBatch<'a> {
    pub node: &'a Node,
    /// The topic as it was before the append.
    pub topic: &'a Topic,
    pub key: PartitionKey,
    pub base: Option<Offset>,
    /// Whether an earlier attempt has stored it.
    pub is_repeated: bool,
}

/// The service that keeps the messages of some topics.
pub trait Owner: Send + Sync {
    /// Fails unless the owner's readers get the records. It waits for an end that is being decided.
    fn confirm<'a>(&'a self, stored: StoredBatch<'a>) -> BoxFuture<'a, Result<(), BrokerError>>;
}

/// The owner for each [`Ending`]. The references are weak, because owners append too.
#[derive(Debug, Default)]
pub struct Owners([OnceLock<Weak<dyn Owner>>; 2]);

impl Owners {
    /// # Panics
    /// Panics if the ending already has an owner.
    pub fn set(&self, ending: Ending, owner: Weak<dyn Owner>) {
        assert!(
            self.0[ending as usize].set(owner).is_ok(),
            "an ending has one owner"
        );
    }

    /// Every error is indefinite, because the records are in the log.
    pub(crate) async fn confirm(
        &self,
        endings: [Option<Ending>; 2],
        stored: StoredBatch<'_>,
    ) -> Result<(), BrokerError> {
        let indefinite = |error| BrokerError {
            outcome: Outcome::Indefinite,
            ..error
        };
        for ending in endings.into_iter().flatten() {
            let owner = self.0[ending as usize]
                .get()
                .and_then(Weak::upgrade)
                .ok_or_else(|| {
                    let message = format!(
                        "the owner of topic {} is starting or stopping: retry shortly",
                        stored.topic.name
                    );
                    BrokerError::indefinite(Reason::TimedOut, message)
                })?;
            owner.confirm(stored).await.map_err(indefinite)?;
        }
        check_unclaimed(stored).map_err(indefinite)
    }
}

/// A claim replaces a closed topic if its replicas are empty. They may have said so before this
/// append, unless the topic is still open after it.
fn check_unclaimed(StoredBatch { node, topic, .. }: StoredBatch<'_>) -> Result<(), BrokerError> {
    let is_open = |it: &Arc<Topic>| it.closed_by().is_none();
    match !topic.is_automatic
        || node
            .metadata
            .image()
            .topic_by_id(topic.id)
            .is_some_and(is_open)
    {
        true => Ok(()),
        false => Err(closed_error(topic)),
    }
}

pub(crate) fn closed_error(topic: &Topic) -> BrokerError {
    let message = format!(
        "topic {} takes no records while its queue is deleted, or while a queue or a stream claims it: retry shortly",
        topic.name
    );
    BrokerError::new(Reason::NotLeader, message)
}

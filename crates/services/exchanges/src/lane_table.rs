//! The open lanes of a node, and the messages that wait in them. `lanes` has their work.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_model::{NodeId, TopicName};
use quipu_node::ProducerEpochs;
use tokio::sync::{mpsc, oneshot, watch};

use crate::{message::Message, queue::Queue, ticket::Share};

/// A message for one queue.
#[derive(Debug)]
pub(crate) struct Parcel {
    pub(crate) message: Arc<Message>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) delay: Duration,
    pub(crate) share: Share,
}

#[derive(Debug)]
pub(crate) enum Item {
    Parcel(Parcel),
    /// Dropped when all earlier messages have their outcome.
    Flush(#[expect(dead_code, reason = "its drop wakes the receiver")] oneshot::Sender<()>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Destination {
    Topic(TopicName, u64),
    Node(NodeId),
}

#[derive(Debug, Default)]
pub(crate) struct Lanes {
    pub(crate) open: Mutex<HashMap<Destination, mpsc::UnboundedSender<Item>>>,
    /// The lanes share an id, and each start takes its next epoch.
    pub(crate) producers: ProducerEpochs,
    /// The number of lanes that wait for space on a disk.
    pub(crate) stalled: watch::Sender<usize>,
}

impl Destination {
    pub(crate) fn of(queue: &Queue) -> Self {
        queue.volatile_on().map_or_else(
            || Self::Topic(queue.resource.topic.clone(), queue.id()),
            Self::Node,
        )
    }
}

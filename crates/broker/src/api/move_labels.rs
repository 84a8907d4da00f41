//! The labels in which the move tasks of SQS keep their states. No client can change them, because
//! a node continues a task with the rights of the user that has started it.

use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use quipu_coordinator::group::GroupId;
use quipu_metadata::{Author, BrokerError, GroupConfigs};
use quipu_model::acl::Operation;
use quipu_node::Node;
use quipu_proto::peer::v1::{AlterGroup, change_request::Change};
use quipu_queues::QueueName;

use super::{queues::QueueCalls, session::Resource};

/// The prefix of the labels. The id of a task follows it.
pub const MOVE_LABEL_PREFIX: &str = "quipu.label.sqs.move.";

/// The state of a task.
#[derive(Clone, Debug)]
pub struct MoveLabel {
    /// The group of the queue from which the task moves messages.
    pub group: GroupId,
    pub task: String,
    pub state: String,
}

/// The access of a server to the states of all tasks. It needs no session, because a task outlives
/// its connection, and must report that its user has lost a right.
#[derive(Clone, Debug)]
pub struct MoveLabels {
    node: Arc<Node>,
    seen: Weak<GroupConfigs>,
}

impl MoveLabels {
    pub(super) fn new(node: Arc<Node>) -> Self {
        let seen = Weak::new();
        Self { node, seen }
    }

    /// Returns all labels, unless no group has changed since the last call.
    pub fn changed(&mut self) -> Option<Vec<MoveLabel>> {
        let configs = Arc::clone(&self.node.metadata.image().group_configs);
        let before = std::mem::replace(&mut self.seen, Arc::downgrade(&configs));
        if before.ptr_eq(&self.seen) {
            return None;
        }
        let mut labels = Vec::new();
        for group in configs.groups() {
            let tasks = configs.labels(group, MOVE_LABEL_PREFIX);
            labels.extend(tasks.into_iter().map(|(task, state)| MoveLabel {
                group: group.clone(),
                task: task.to_owned(),
                state: state.to_owned(),
            }));
        }
        Some(labels)
    }

    /// Replaces a state if its latest value passes a test, and returns whether it has. Two nodes
    /// can both pass at the same moment, and the later one then wins.
    ///
    /// # Errors
    /// Returns an error if the cluster metadata cannot be changed now.
    pub fn replace<'a>(
        &'a self,
        label: MoveLabel,
        is_expected: &'a (dyn Fn(&str) -> bool + Sync),
    ) -> BoxFuture<'a, Result<bool, BrokerError>> {
        Box::pin(async move {
            self.node.controller()?.catch_up().await?;
            let configs = Arc::clone(&self.node.metadata.image().group_configs);
            let name = format!("{MOVE_LABEL_PREFIX}{}", label.task);
            if !configs
                .setting(&label.group, &name)
                .is_some_and(is_expected)
            {
                return Ok(false);
            }
            store(&self.node, label, Vec::new(), None).await?;
            Ok(true)
        })
    }
}

impl<'a> QueueCalls<'a> {
    /// Returns whether any queue sends its dead letters to the topic of this one. The client needs
    /// no right to those queues.
    ///
    /// # Errors
    /// Returns an error if the client may not describe the topic.
    pub fn takes_dead_letters(self, queue: &QueueName) -> Result<bool, BrokerError> {
        let topic = Resource::Topic(queue.topic.as_str());
        let services = self.session.authorize(Operation::Describe, topic)?;
        let image = services.node.metadata.image();
        let configs = &image.group_configs;
        let targets = configs.dead_letter_topics(|id| Some(&image.topic_by_id(id)?.name));
        Ok(targets.contains(&queue.topic))
    }

    /// Stores the first state of a task, and resets the labels of obsolete ones.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn add_move_label(
        self,
        label: MoveLabel,
        obsolete: Vec<String>,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let group = Resource::Group(&label.group);
            let services = self.session.authorize(Operation::AlterConfigs, group)?;
            store(&services.node, label, obsolete, self.session.author()).await
        })
    }
}

async fn store(
    node: &Node,
    label: MoveLabel,
    reset: Vec<String>,
    author: Author<'_>,
) -> Result<(), BrokerError> {
    let change = Change::AlterGroup(AlterGroup {
        group: label.group.to_string(),
        set: [(format!("{MOVE_LABEL_PREFIX}{}", label.task), label.state)].into(),
        reset,
    });
    node.controller()?.change_and_wait(change, author).await
}

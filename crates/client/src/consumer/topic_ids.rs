//! The topics to which the positions of a consumer belong. A name is not enough, because a topic
//! can be deleted and created again.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use quipu_model::{Offset, TopicId};
use tokio::time::timeout;

use super::config::Assignment;
use crate::cluster::Cluster;

/// An assignment of plain offsets succeeds during an outage, so it must not wait long.
const ID_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// All partitions of a topic share its id. If no broker has named it, the first stream does.
pub(super) type SharedTopicId = Arc<OnceLock<TopicId>>;

#[derive(Debug, Default)]
pub(super) struct TopicIds(HashMap<Box<str>, SharedTopicId>);

impl TopicIds {
    /// Returns the ids that stay valid for new assignments. Only a start in the middle of a known
    /// topic continues an earlier read.
    pub(super) fn continued_by(&self, assignments: &[Assignment]) -> Self {
        let continued = assignments.iter().filter(|it| {
            let known = self.0.get(&it.topic).and_then(|id| id.get());
            it.start.cursor().is_some_and(|start| match start.topic_id {
                Some(id) => known == Some(&id),
                None => start.offset > Offset::ZERO,
            })
        });
        let known = continued.filter_map(|it| self.0.get_key_value(&it.topic));
        Self(
            known
                .map(|(name, id)| (name.clone(), Arc::clone(id)))
                .collect(),
        )
    }

    /// Returns the id of a topic. Call this before offsets are looked up, so that they never belong
    /// to an older topic than the id.
    pub(super) async fn get(&mut self, cluster: &Cluster, topic: &str) -> SharedTopicId {
        if let Some(id) = self.0.get(topic) {
            return Arc::clone(id);
        }
        let summary = timeout(ID_LOOKUP_TIMEOUT, cluster.topic_summary(topic)).await;
        let id = summary.ok().and_then(|it| it.ok()?.id);
        let id = Arc::new(id.map_or_else(OnceLock::new, OnceLock::from));
        self.0.insert(topic.into(), Arc::clone(&id));
        id
    }

    /// Forgets an id, because the application has learned that its topic is gone.
    pub(super) fn forget(&mut self, topic: &str, id: &SharedTopicId) {
        if self
            .0
            .get(topic)
            .is_some_and(|known| Arc::ptr_eq(known, id))
        {
            self.0.remove(topic);
        }
    }
}

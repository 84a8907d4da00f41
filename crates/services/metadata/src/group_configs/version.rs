//! Tells whether the queues of one topic have changed.

use std::sync::Arc;

use quipu_coordinator::group::GroupId;
use quipu_model::TopicId;

use super::{GroupConfig, GroupConfigs};

/// The queues of a topic and the settings of some groups at one time. An old [`GroupConfigs`] would
/// also tell that, but it keeps parts of the maps of all groups in memory.
#[derive(Debug)]
pub struct SettingsVersion {
    topic: TopicId,
    queues: Box<[GroupId]>,
    configs: Box<[(GroupId, Option<Arc<GroupConfig>>)]>,
}

impl GroupConfigs {
    pub fn version(
        &self,
        topic: TopicId,
        groups: impl Iterator<Item = GroupId>,
    ) -> SettingsVersion {
        let with_config = |group| {
            let config = self.own_config(&group).cloned();
            (group, config)
        };
        SettingsVersion {
            topic,
            queues: self.queues_of(topic).cloned().collect(),
            configs: groups.map(with_config).collect(),
        }
    }

    pub fn has_version(&self, version: &SettingsVersion) -> bool {
        let is_same = |(group, config): &(GroupId, Option<_>)| {
            self.own_config(group).map(Arc::as_ptr) == config.as_ref().map(Arc::as_ptr)
        };
        self.queues_of(version.topic).eq(&version.queues) && version.configs.iter().all(is_same)
    }

    fn own_config(&self, group: &GroupId) -> Option<&Arc<GroupConfig>> {
        self.by_group.get(group).map(|own| &own.config)
    }
}

impl SettingsVersion {
    pub fn groups(&self) -> impl Iterator<Item = &GroupId> {
        self.configs.iter().map(|it| &it.0)
    }
}

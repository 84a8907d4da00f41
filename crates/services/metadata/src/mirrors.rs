//! Mirrors in the image. A topic's share of their state is a part of its role.

use std::{collections::HashMap, sync::Arc};

use quipu_model::{Offset, PartitionId, REDIS_STREAM, TopicConfig};
use quipu_proto::{
    internal::v1::{Mirror, MirrorChanged, MirroredTopic},
    peer::v1::FollowedTopic,
    v1::{MirrorAccess, MirrorState, ReconfigureMirrorRequest},
};

use crate::{BrokerError, MetadataImage, Reason, Topic};

/// Returns whether the source decides a setting of a mirrored topic.
pub fn is_followed_setting(name: &str, own_retention: bool) -> bool {
    (TopicConfig::NAMES.contains(&name) || name == REDIS_STREAM)
        && !(own_retention && name.starts_with("retention."))
}

/// Turns a record into that of a restore point. A drill must not pull from the real source, and a
/// restored log has lost the transactions that the source's next markers would end.
pub fn detach_from_source(changed: &mut MirrorChanged) {
    if let Some(mirror) = &mut changed.mirror {
        mirror.is_restored = true;
        if let Some(source) = mirror.spec.as_mut().and_then(|it| it.source.as_mut()) {
            source.secrets = None;
        }
    }
}

/// Returns a mirror with the values of a request.
pub fn reconfigured(mirror: &Mirror, request: ReconfigureMirrorRequest) -> Mirror {
    let mut after = mirror.clone();
    let spec = after.spec.get_or_insert_default();
    for (pattern, new) in [
        (&mut spec.topics, request.topics),
        (&mut spec.excluded_topics, request.excluded_topics),
        (&mut spec.groups, request.groups),
    ] {
        *pattern = new.unwrap_or_else(|| pattern.clone());
    }
    spec.copies_acls = request.copies_acls.unwrap_or(spec.copies_acls);
    if request.source.is_some() {
        spec.source = request.source;
        after.access = request.access.filter(|it| *it != MirrorAccess::default());
    }
    after
}

impl Topic {
    /// Returns the state of the copy, also after its promotion.
    pub fn mirrored(&self) -> Option<&MirroredTopic> {
        self.stored_owner()?.mirrored.as_deref()
    }

    /// Returns whether the topic still takes batches and offsets from its source.
    pub fn follows_source(&self) -> bool {
        self.mirrored()
            .is_some_and(|it| it.state() < MirrorState::Stopping)
    }

    /// Returns whether the copy knows how the source treats the topic.
    pub fn has_traits_of(&self, original: &FollowedTopic) -> bool {
        self.mirrored().is_some_and(|it| {
            (it.has_amqp_owner, it.ages_by_timestamps)
                == (original.has_amqp_owner, original.ages_by_timestamps)
        })
    }

    /// Returns the end of the records of a promoted partition that age by their timestamps.
    pub fn copied_end(&self, partition: PartitionId) -> Offset {
        let ends = self.stored_owner().map_or(&[][..], |it| &it.copied_ends);
        Offset::new(ends.get(partition.get() as usize).copied().unwrap_or(0))
    }

    /// Checks that no mirror owns the topic. `problem` says what a mirrored topic does not do.
    ///
    /// # Errors
    /// Returns an error that names the mirror. It is retryable during the last step of a promotion,
    /// because other nodes may already have reported its end.
    pub fn check_unmirrored(&self, problem: &str) -> Result<(), BrokerError> {
        let Some(mirrored) = self.mirrored() else {
            return Ok(());
        };
        let (topic, mirror) = (&self.name, &mirrored.mirror);
        Err(match mirrored.state() {
            MirrorState::Promoted => return Ok(()),
            MirrorState::Stopping => BrokerError::new(
                Reason::NotLeader,
                format!("mirror {mirror:?} is ending its copy of topic {topic}: retry shortly"),
            ),
            _ => BrokerError::new(
                Reason::InvalidRequest,
                format!(
                    "topic {topic} belongs to the mirror {mirror:?}, and {problem}: use the source cluster, or run `quipu mirror promote {mirror}` first"
                ),
            ),
        })
    }

    /// Returns the settings that the topic has once it has followed those of its source.
    pub fn settings_after(&self, of_source: &HashMap<String, String>) -> HashMap<String, String> {
        let own_retention = self.mirrored().is_some_and(|it| it.own_retention);
        let follows = |name: &str| is_followed_setting(name, own_retention);
        let own = self.settings.iter().filter(|it| !follows(it.0));
        let all = own.chain(of_source.iter().filter(|it| follows(it.0)));
        all.map(|(name, value)| (name.clone(), value.clone()))
            .collect()
    }
}

impl MetadataImage {
    /// Finds a mirror by its name.
    ///
    /// # Errors
    /// Returns an error if there is none.
    pub fn mirror(&self, name: &str) -> Result<&Arc<Mirror>, BrokerError> {
        self.mirrors.get(name).ok_or_else(|| {
            let name: String = name.chars().take(64).collect();
            let message =
                format!("mirror {name:?} does not exist: `quipu mirror status` lists the mirrors");
            BrokerError::new(Reason::InvalidRequest, message)
        })
    }

    /// Returns the topics of a mirror in the order of their names, also the promoted ones.
    pub fn mirrored_topics(&self, mirror: &str) -> Vec<(&Arc<Topic>, &MirroredTopic)> {
        let all = self.topics().filter_map(|it| Some((it, it.mirrored()?)));
        let mut topics: Vec<_> = all.filter(|it| it.1.mirror == mirror).collect();
        topics.sort_unstable_by(|a, b| a.0.name.cmp(&b.0.name));
        topics
    }
}

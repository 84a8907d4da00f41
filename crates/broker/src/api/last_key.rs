//! Finds the topic of a Redis key. Most connections name one key again and again, so a session
//! keeps its last result for as long as the metadata is unchanged. Rights are not kept.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quipu_metadata::{BrokerError, Metadata, MetadataImage, Topic};
use quipu_model::TopicName;
use quipu_streams::topic_of;

/// What this node knows about the stream of a key.
#[derive(Clone, Debug)]
pub(super) struct Located {
    pub(super) name: TopicName,
    pub(super) topic: Option<Arc<Topic>>,
}

#[derive(Debug, Default)]
pub(super) struct LastKey(Mutex<Remembered>);

#[derive(Debug, Default)]
struct Remembered {
    key: Vec<u8>,
    /// An idle connection must not keep an old image in memory.
    image: Weak<MetadataImage>,
    located: Option<Located>,
}

impl LastKey {
    pub(super) fn locate(&self, metadata: &Metadata, key: &[u8]) -> Result<Located, BrokerError> {
        let mut last = self.0.lock();
        if let Some(located) = &last.located
            && last.key == key
            && metadata.is_current_image(&last.image)
        {
            return Ok(located.clone());
        }
        let (name, image) = (topic_of(key)?, metadata.image());
        let topic = image.topic(&name).cloned();
        key.clone_into(&mut last.key);
        last.image = Arc::downgrade(&image);
        Ok(last.located.insert(Located { name, topic }).clone())
    }
}

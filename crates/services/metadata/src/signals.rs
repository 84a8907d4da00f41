//! Wakes the tasks that wait for one topic or group. With one signal for all changes, each change
//! would wake a task of every queue.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash},
};

use futures::future::select_all;
use quipu_coordinator::group::GroupId;
use quipu_model::TopicId;
use quipu_proto::internal::v1::metadata_record::Record;
use tokio::sync::Notify;

use crate::group_configs::queue_topics;

/// Several subjects share a signal, so that no table of waiters grows and shrinks.
const SIGNALS: usize = 4096;

#[derive(Debug)]
pub(crate) struct Signals(Box<[Notify]>);

impl Default for Signals {
    fn default() -> Self {
        Self((0..SIGNALS).map(|_| Notify::new()).collect())
    }
}

/// The signals for records that are not published yet.
#[derive(Debug, Default)]
pub(crate) struct Due(BTreeSet<usize>);

fn index(subject: impl Hash) -> usize {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(subject) as usize % SIGNALS
}

impl Due {
    pub(crate) fn add(&mut self, record: &Record) {
        match record {
            Record::GroupConfigChanged(it) => {
                self.0.insert(index(it.group.as_str()));
                self.0.extend(queue_topics(&it.config).map(index));
            }
            Record::TopicDeleted(it) => {
                let id = <[u8; 16]>::try_from(&it.topic_id[..]).map(TopicId::from_bytes);
                self.0.extend(id.map(index));
            }
            _ => {}
        }
    }
}

impl Signals {
    pub(crate) fn send(&self, due: Due) {
        due.0.into_iter().for_each(|it| self.0[it].notify_waiters());
    }

    /// The future notices the signals from this call on, also before it is polled.
    pub(crate) fn next(
        &self,
        topic: TopicId,
        groups: &[GroupId],
    ) -> impl Future<Output = ()> + use<'_> {
        let indexes = groups
            .iter()
            .map(|it| index(it.as_str()))
            .chain([index(topic)]);
        let signals = select_all(indexes.map(|it| Box::pin(self.0[it].notified())));
        async { drop(signals.await) }
    }
}

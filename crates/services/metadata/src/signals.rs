//! Wakes the jobs that wait for one topic or group. With one signal for all changes, each change
//! would wake a job of every queue.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash},
    task::Waker,
};

use parking_lot::Mutex;
use quipu_coordinator::group::GroupId;
use quipu_model::TopicId;
use quipu_proto::internal::v1::metadata_record::Record;

use crate::group_configs::queue_topics;

/// Several subjects share a signal, so that no table of waiters grows and shrinks.
const SIGNALS: usize = 4096;

#[derive(Debug)]
pub(crate) struct Signals(Box<[Mutex<Vec<Waker>>]>);

impl Default for Signals {
    fn default() -> Self {
        Self((0..SIGNALS).map(|_| Mutex::default()).collect())
    }
}

/// The signals for records that are not published yet.
#[derive(Debug, Default)]
pub(crate) struct Due(BTreeSet<usize>);

fn index(subject: impl Hash) -> usize {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(subject) as usize % SIGNALS
}

impl Due {
    pub(crate) fn all() -> Self {
        Self((0..SIGNALS).collect())
    }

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
        for index in due.0 {
            let wakers = std::mem::take(&mut *self.0[index].lock());
            wakers.into_iter().for_each(Waker::wake);
        }
    }

    pub(crate) fn add_waker<'a>(
        &self,
        topic: TopicId,
        groups: impl Iterator<Item = &'a GroupId>,
        waker: &Waker,
    ) {
        for index in groups.map(|it| index(it.as_str())).chain([index(topic)]) {
            let mut wakers = self.0[index].lock();
            if !wakers.iter().any(|it| it.will_wake(waker)) {
                wakers.push(waker.clone());
            }
        }
    }
}

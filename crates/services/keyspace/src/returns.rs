//! Tells the return of a job from a new one.
//!
//! A Sidekiq worker that stops returns its running jobs with `RPUSH`, on any connection. Other
//! programs add new jobs with that command. Only a return goes to the end from which workers pop.

use std::collections::BTreeSet;

use twox_hash::XxHash3_64;

use crate::{
    command::Command,
    commands::lists::grows_at_front,
    store::{Key, Object, Store},
};

/// Clients can pop from any number of lists. Above this, all are forgotten until their next pop.
const MAX_LISTS: usize = 4096;

/// Remembers the lists that workers pop at the back, because an empty list has no object.
#[derive(Debug, Default)]
pub(crate) struct Returns {
    lists: BTreeSet<u64>,
}

fn id_of(database: u8, name: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(database.into(), name)
}

impl Returns {
    /// Also counts a pop that finds nothing.
    pub(crate) fn observe(&mut self, command: &Command) {
        let at_back = match command.spec().name {
            "rpop" | "brpop" => true,
            "lpop" | "blpop" => false,
            _ => return,
        };
        for name in command.keys() {
            self.set(id_of(command.database(), name), at_back);
        }
    }

    /// The log does not say at which end the last element was taken. The next pop corrects this.
    pub(crate) fn replay_emptied(&mut self, key: &Key) {
        self.set(id_of(key.database, &key.name), true);
    }

    fn set(&mut self, list: u64, at_back: bool) {
        if !at_back {
            self.lists.remove(&list);
        } else if self.lists.insert(list) && self.lists.len() > MAX_LISTS {
            self.lists = BTreeSet::from([list]);
        }
    }

    pub(crate) fn is_return(&self, command: &Command, store: &Store) -> bool {
        command.spec().name == "rpush" && {
            let key = Key::new(command.database(), &command.words()[1]);
            let list = store.stored(&key).and_then(Object::collection);
            self.lists.contains(&id_of(key.database, &key.name)) || list.is_some_and(grows_at_front)
        }
    }
}

//! Tells the return of a job from a new one.
//!
//! A Sidekiq worker that stops returns its running jobs with `RPUSH`, on any connection. Other
//! programs add new jobs with that command. Only a return goes to the end from which workers pop.

use std::{collections::BTreeSet, mem};

use twox_hash::XxHash3_64;

use crate::{command::Command, record::Entry};

/// Clients can pop from any number of lists. At least this many of the latest ones are known.
const MAX_RECENT_LISTS: usize = 4096;

/// The lists from whose back workers take jobs. They have records of their own, because an empty
/// list has no object.
#[derive(Debug, Default)]
pub(crate) struct Returns {
    recent: BTreeSet<u64>,
    older: BTreeSet<u64>,
}

fn id_of(database: u8, name: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(database.into(), name)
}

impl Returns {
    /// Learns from a command that has made these entries, and adds one if its list is new.
    pub(crate) fn observe(&mut self, command: &Command, entries: &mut Vec<Entry>) {
        let at_back = match command.spec().name {
            "rpop" | "brpop" => true,
            "lpop" | "blpop" => false,
            _ => return,
        };
        let Some(Entry::Key(key, _)) = entries.first() else {
            return;
        };
        let list = id_of(key.database, &key.name);
        if self.set(list, at_back) {
            entries.push(Entry::PoppedEnd { list, at_back });
        }
    }

    /// Returns whether this has changed anything.
    pub(crate) fn set(&mut self, list: u64, at_back: bool) -> bool {
        let was_older = self.older.remove(&list);
        if !at_back {
            return self.recent.remove(&list) || was_older;
        }
        let is_new = self.recent.insert(list);
        if self.recent.len() >= MAX_RECENT_LISTS {
            self.older = mem::take(&mut self.recent);
        }
        is_new
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = Entry> {
        let (lists, at_back) = (self.older.iter().chain(&self.recent), true);
        lists.map(move |&list| Entry::PoppedEnd { list, at_back })
    }

    pub(crate) fn is_return(&self, command: &Command) -> bool {
        command.spec().name == "rpush" && {
            let list = id_of(command.database(), &command.words()[1]);
            self.recent.contains(&list) || self.older.contains(&list)
        }
    }
}

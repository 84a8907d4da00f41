//! The requests that a node still has to withdraw, and the file that keeps them during a restart.

use std::{collections::BTreeMap, io, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD};
use parking_lot::Mutex;
use quipu_keyspace::Request;
use quipu_replication::blocking;
use quipu_storage::Store;

const FILE: &str = "withdrawals";

#[derive(Default)]
pub(crate) struct Withdrawals(Mutex<Table>);

#[derive(Default)]
struct Table {
    requests: BTreeMap<u64, Arc<Request>>,
    /// Whether the file has lines, which the next stop must replace.
    was_loaded: bool,
}

/// A request with its id for [`Withdrawals::remove`].
pub(crate) type Entry = (u64, Arc<Request>);

impl Table {
    fn add(&mut self, request: Arc<Request>) -> Entry {
        let id = self.requests.last_key_value().map_or(0, |(it, _)| it + 1);
        self.requests.insert(id, Arc::clone(&request));
        (id, request)
    }
}

impl Withdrawals {
    pub(crate) fn add(&self, request: Arc<Request>) -> Entry {
        self.0.lock().add(request)
    }

    pub(crate) fn remove(&self, id: u64) {
        self.0.lock().requests.remove(&id);
    }

    /// Adds the requests of the file. It stays, because the node can crash before it is done.
    pub(crate) async fn load(&self, store: &Arc<Store>) -> Vec<Entry> {
        let shared = Arc::clone(store);
        let read = blocking(store, move || shared.read_note(FILE)).await;
        let text = match read.unwrap_or_else(|it| Err(io::Error::other(it))) {
            Ok(text) => text.unwrap_or_default(),
            Err(error) => {
                tracing::warn!(%error, "the file `{FILE}` cannot be read: jobs that Redis clients were popping at the last stop may be lost");
                return Vec::new();
            }
        };
        let requests: Vec<_> = text.lines().filter_map(parse).collect();
        if requests.len() < text.lines().count() {
            tracing::warn!(
                "the file `{FILE}` is damaged: jobs that Redis clients were popping at the last stop may be lost"
            );
        }
        let mut table = self.0.lock();
        table.was_loaded = !text.is_empty();
        requests
            .into_iter()
            .map(|it| table.add(Arc::new(it)))
            .collect()
    }

    pub(crate) async fn save(&self, store: &Arc<Store>) {
        let lines: Vec<_> = {
            let table = self.0.lock();
            if table.requests.is_empty() && !table.was_loaded {
                return;
            }
            table.requests.values().map(|it| line(it)).collect()
        };
        let (requests, shared) = (lines.len(), Arc::clone(store));
        let written = blocking(store, move || shared.write_note(FILE, &lines.concat())).await;
        match written.unwrap_or_else(|it| Err(io::Error::other(it))) {
            _ if requests == 0 => {}
            Ok(()) => tracing::warn!(
                requests,
                "pops of Redis clients are unanswered, and the next start of this node returns their jobs: start it again before you remove or replace it"
            ),
            Err(error) => {
                tracing::warn!(%error, requests, "the file `{FILE}` cannot be written: jobs that Redis clients were popping may be lost")
            }
        }
    }
}

fn line(request: &Request) -> String {
    let packed = request.pack();
    format!(
        "{:08x} {}\n",
        crc32fast::hash(&packed),
        STANDARD.encode(&packed)
    )
}

fn parse(line: &str) -> Option<Request> {
    let (crc, text) = line.split_once(' ')?;
    let packed = STANDARD.decode(text).ok()?;
    let is_intact = u32::from_str_radix(crc, 16) == Ok(crc32fast::hash(&packed));
    is_intact.then(|| Request::unpack(packed.into()))?
}

#[cfg(test)]
mod tests {
    use quipu_keyspace::{Command, Step};

    use super::*;
    use crate::key_state::numbers::Numbers;

    #[test]
    fn line_keeps_its_request_and_damage_is_noticed() {
        let pop = Command::new(3, vec!["lpop".into(), "a b\n".into()]).unwrap();
        let request = Request {
            origin: Numbers::new(7).take(1),
            steps: vec![Step::Command(pop)],
            is_worker: false,
            due: Default::default(),
        };
        let line = line(&request).trim_end().to_owned();
        assert_eq!(parse(&line).unwrap().pack(), request.pack());
        for at in 0..line.len() {
            let other = if &line[at..=at] == "1" { "2" } else { "1" };
            let changed = [&line[..at], other, &line[at + 1..]].concat();
            assert!(parse(&changed).or(parse(&line[..at])).is_none(), "{at}");
        }
    }
}

//! Counts the records and bytes of each topic and each client.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use quipu_model::acl::Principal;

/// The maximum number of clients with counters of their own.
const MAX_CLIENTS: usize = 4096;
const MAX_CLIENT_ID_BYTES: usize = 255;
/// The name of the sum of all topics, groups or clients that exceed a limit.
pub const OTHER: &str = "_other";

/// The totals since the start of the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transferred {
    pub records_in: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
}

/// The counters of a topic or a client.
#[derive(Debug, Default)]
pub struct TrafficCounters {
    records_in: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
}

impl TrafficCounters {
    pub fn produced(&self, records: u64, bytes: u64) {
        self.records_in.fetch_add(records, Relaxed);
        self.bytes_in.fetch_add(bytes, Relaxed);
    }

    pub fn fetched(&self, bytes: usize) {
        self.bytes_out.fetch_add(bytes as u64, Relaxed);
    }

    pub fn read(&self) -> Transferred {
        Transferred {
            records_in: self.records_in.load(Relaxed),
            bytes_in: self.bytes_in.load(Relaxed),
            bytes_out: self.bytes_out.load(Relaxed),
        }
    }
}

/// A client id with its user. The user is `None` on an insecure node.
pub type ClientName = (Arc<str>, Option<Principal>);

/// The counters of all clients. A session looks up its counters once.
#[derive(Debug, Default)]
pub struct ClientTraffic(Mutex<HashMap<ClientName, Arc<TrafficCounters>>>);

impl ClientTraffic {
    pub fn of(&self, mut client: ClientName) -> Arc<TrafficCounters> {
        let mut clients = self.0.lock();
        let is_full = clients.len() >= MAX_CLIENTS && !clients.contains_key(&client);
        if is_full || client.0.len() > MAX_CLIENT_ID_BYTES {
            client = (OTHER.into(), None);
        }
        Arc::clone(clients.entry(client).or_default())
    }

    pub fn read(&self) -> HashMap<ClientName, Transferred> {
        let clients = self.0.lock();
        let totals = clients.iter().map(|(name, it)| (name.clone(), it.read()));
        totals.collect()
    }

    /// Removes the clients that have no session and have transferred nothing since `earlier`.
    pub fn remove_idle(&self, earlier: &HashMap<ClientName, Transferred>) {
        self.0.lock().retain(|name, counters| {
            Arc::strong_count(counters) > 1 || earlier.get(name) != Some(&counters.read())
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_bounded_and_idle_ones_are_removed() {
        let clients = ClientTraffic::default();
        let connected = clients.of(("connected".into(), None));
        for number in 0..MAX_CLIENTS + 9 {
            clients.of((number.to_string().into(), None)).fetched(1);
        }
        let totals = clients.read();
        assert_eq!(totals.len(), MAX_CLIENTS + 1);
        assert_eq!(totals[&(OTHER.into(), None)].bytes_out, 10);
        clients.remove_idle(&totals);
        connected.fetched(1);
        assert_eq!(clients.read().len(), 1);
    }
}

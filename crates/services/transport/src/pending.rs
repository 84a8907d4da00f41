//! Limits the connections that are not authenticated yet, over all ports.
//!
//! A proxy can hide thousands of clients behind one address, so an address has no limit of its own.
//! At the total limit, the address with the most connections loses one. If all of those are making
//! progress, the new connection is refused instead. Otherwise, clients that reconnect at the same
//! time would evict each other forever.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use quipu_model::client_network;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use crate::cutoff::Cutoff;

const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The time in which a working client sends its first byte.
const SILENT_GRACE: Duration = Duration::from_millis(250);
/// The time in which a working client authenticates with a busy node.
const STARTED_GRACE: Duration = Duration::from_secs(3);
const EVICTED: &str = "too many connections wait for their authentication";

/// A connection from its acceptance until its authentication. Clones refer to the same connection.
#[derive(Clone, Debug)]
pub struct PendingConnection(Option<Arc<Ticket>>);

impl PendingConnection {
    /// A connection that needs no authentication.
    pub(crate) const EXEMPT: Self = Self(None);

    /// Ends the time limit and protects the connection from eviction. Repeated calls do nothing.
    pub fn authenticated(&self) {
        if let Some(ticket) = &self.0
            && ticket.is_pending.swap(false, Ordering::AcqRel)
        {
            ticket.release();
            ticket.cutoff.wake();
        }
    }

    pub(crate) fn is_pending(&self) -> bool {
        let ticket = self.0.as_ref();
        ticket.is_some_and(|ticket| ticket.is_pending.load(Ordering::Acquire))
    }

    /// Records that the client has sent its first byte.
    pub(crate) fn started(&self) {
        if let Some(ticket) = &self.0
            && let Some(own) = ticket.limit.table.lock().addresses.get_mut(&ticket.address)
        {
            own.started.extend(own.silent.remove_entry(&ticket.id));
        }
    }

    pub(crate) fn cutoff(&self) -> Option<Arc<Cutoff>> {
        self.0.as_ref().map(|ticket| Arc::clone(&ticket.cutoff))
    }
}

#[derive(Debug)]
struct Ticket {
    limit: Arc<PendingLimit>,
    address: IpAddr,
    id: Id,
    is_pending: AtomicBool,
    cutoff: Arc<Cutoff>,
    descriptor: Mutex<Option<OwnedSemaphorePermit>>,
}

impl Ticket {
    fn release(&self) {
        if let Some(_descriptor) = self.descriptor.lock().take() {
            self.limit.table.lock().remove(self.address, self.id);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.release();
    }
}

/// Orders connections by age, the oldest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Id {
    accepted: Instant,
    number: u64,
}

/// The pending connections of one address.
#[derive(Debug, Default)]
struct Connections {
    silent: BTreeMap<Id, Arc<Cutoff>>,
    started: BTreeMap<Id, Arc<Cutoff>>,
}

impl Connections {
    fn len(&self) -> usize {
        self.silent.len() + self.started.len()
    }

    /// Returns the oldest silent and the oldest started connection.
    fn oldest(&self) -> [Option<Id>; 2] {
        [&self.silent, &self.started].map(|all| all.keys().next().copied())
    }
}

#[derive(Debug, Default)]
struct Table {
    addresses: HashMap<IpAddr, Connections>,
    len: Gauge,
    admitted: u64,
}

impl Table {
    fn remove(&mut self, address: IpAddr, id: Id) -> Option<Arc<Cutoff>> {
        let own = self.addresses.get_mut(&address)?;
        let cutoff = own.silent.remove(&id).or_else(|| own.started.remove(&id))?;
        if own.len() == 0 {
            self.addresses.remove(&address);
        }
        self.len.dec();
        Some(cutoff)
    }

    /// Selects the connection that makes room for one from `newcomer`, if any should.
    fn victim(&self, newcomer: IpAddr) -> Option<(IpAddr, Id)> {
        let (address, most) = self.addresses.iter().max_by_key(|(_, own)| {
            (own.len(), Reverse(own.oldest().into_iter().flatten().min()))
        })?;
        let [silent, started] = most.oldest();
        let is_mostly_silent = most.silent.len() > most.started.len();
        let has_few = 2 * self.addresses.get(&newcomer).map_or(0, Connections::len) < most.len();
        let id = silent
            .filter(|id| is_mostly_silent || id.accepted.elapsed() >= SILENT_GRACE)
            .or(started.filter(|id| id.accepted.elapsed() >= STARTED_GRACE))
            .or(silent.or(started).filter(|_| has_few))?;
        Some((*address, id))
    }
}

/// The pending connections of a node.
#[derive(Debug)]
pub(crate) struct PendingLimit {
    max: usize,
    table: Mutex<Table>,
    /// Also counts evicted connections, which stay open until their tasks run.
    descriptors: Arc<Semaphore>,
    evictions: Counter,
}

impl PendingLimit {
    pub(crate) fn new(max: usize, registry: &mut Registry) -> Arc<Self> {
        let (table, evictions) = (Table::default(), Counter::default());
        registry.register(
            "unauthenticated_connections",
            "Open connections that are not authenticated yet",
            table.len.clone(),
        );
        registry.register(
            "unauthenticated_evictions",
            "Connections that were closed because too many were not authenticated",
            evictions.clone(),
        );
        Arc::new(Self {
            max,
            table: Mutex::new(table),
            descriptors: Arc::new(Semaphore::new(max + max.div_ceil(8))),
            evictions,
        })
    }

    /// Adds a connection. At the limit, this ends another connection or the new one.
    pub(crate) async fn admit(self: &Arc<Self>, client: IpAddr) -> PendingConnection {
        // The semaphore is never closed.
        let descriptor = Arc::clone(&self.descriptors).acquire_owned().await.ok();
        let (address, cutoff) = (client_network(client), Arc::<Cutoff>::default());
        let mut table = self.table.lock();
        table.admitted += 1;
        let id = Id {
            accepted: Instant::now(),
            number: table.admitted,
        };
        let is_full = table.len.get() as usize >= self.max;
        let victim = is_full.then(|| table.victim(address).unwrap_or((address, id)));
        let own = table.addresses.entry(address).or_default();
        own.silent.insert(id, Arc::clone(&cutoff));
        if let Some(evicted) = victim.and_then(|(address, id)| table.remove(address, id)) {
            evicted.cut(EVICTED);
            self.evictions.inc();
        }
        table.len.inc();
        PendingConnection(Some(Arc::new(Ticket {
            limit: Arc::clone(self),
            address,
            id,
            is_pending: AtomicBool::new(true),
            cutoff,
            descriptor: Mutex::new(descriptor),
        })))
    }

    /// Ends the connections that have not authenticated in time.
    pub(crate) fn end_overdue(&self) {
        let table = self.table.lock();
        let all = table
            .addresses
            .values()
            .flat_map(|own| own.silent.iter().chain(&own.started));
        for (_, cutoff) in all.filter(|(id, _)| id.accepted.elapsed() >= AUTHENTICATION_TIMEOUT) {
            cutoff.cut("the client did not authenticate in time");
        }
    }
}

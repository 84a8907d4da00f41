//! Keeps offsets out of a transaction that ends while the group coordinator registers with it.
//!
//! No marker would follow such offsets, so they would stay pending forever.

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use quipu_model::{ProducerId, TransactionNumber};

/// Observes the markers of a producer from the moment it is issued. It can be dropped at any time.
#[derive(Debug)]
pub struct Ticket {
    producer: ProducerId,
    /// The highest number of the observed markers. Only the state machine accesses the value.
    ended: Arc<AtomicU64>,
}

/// Proves that the marker of a transaction is still to come. It is valid only within the event that
/// obtained it.
#[derive(Debug)]
pub struct Registration {
    pub(super) producer: ProducerId,
    pub(super) number: TransactionNumber,
}

/// The reason why a ticket is no longer valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoidTicket {
    /// Another state machine issued the ticket, so it may have missed markers.
    Reloaded,
    /// The marker of the transaction has arrived.
    Ended,
}

/// The tickets that a state machine has issued. Those of one producer share their counter.
#[derive(Debug, Default)]
pub(super) struct Tickets {
    by_producer: HashMap<ProducerId, Weak<AtomicU64>>,
    /// The number of entries at which those of dropped tickets are removed.
    prune_at: usize,
}

impl Tickets {
    pub(super) fn issue(&mut self, producer: ProducerId) -> Ticket {
        if self.by_producer.len() >= self.prune_at {
            self.by_producer.retain(|_, ended| ended.strong_count() > 0);
            self.prune_at = 2 * self.by_producer.len();
        }
        let ended = self.counter(producer).unwrap_or_default();
        self.by_producer.insert(producer, Arc::downgrade(&ended));
        Ticket { producer, ended }
    }

    pub(super) fn observe_marker(&mut self, producer: ProducerId, number: TransactionNumber) {
        if let Some(ended) = self.counter(producer) {
            ended.fetch_max(number.get(), Ordering::Relaxed);
        }
    }

    pub(super) fn redeem(
        &self,
        Ticket { producer, ended }: Ticket,
        number: TransactionNumber,
    ) -> Result<Registration, VoidTicket> {
        let issued = self.counter(producer);
        if !issued.is_some_and(|issued| Arc::ptr_eq(&issued, &ended)) {
            return Err(VoidTicket::Reloaded);
        }
        match ended.load(Ordering::Relaxed) < number.get() {
            true => Ok(Registration { producer, number }),
            false => Err(VoidTicket::Ended),
        }
    }

    fn counter(&self, producer: ProducerId) -> Option<Arc<AtomicU64>> {
        self.by_producer.get(&producer)?.upgrade()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_tickets_are_forgotten() {
        let mut tickets = Tickets::default();
        let held = tickets.issue(ProducerId::new(0));
        for producer in 1..1000 {
            tickets.issue(ProducerId::new(producer));
        }
        assert!(tickets.by_producer.len() <= 2);
        assert!(tickets.redeem(held, TransactionNumber::new(1)).is_ok());
    }
}

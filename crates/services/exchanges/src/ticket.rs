//! Reports the outcome of a publish once all of its queues have answered.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use quipu_metadata::BrokerError;
use quipu_node::MemoryPermit;
use tokio::sync::mpsc::UnboundedSender;

use crate::{
    error::{ExchangeError, Refusal},
    parcel::Parcel,
};

/// The outcome of a publish.
#[derive(Debug)]
pub struct Confirm {
    pub number: u64,
    /// An error of any queue. Other queues may have stored the message.
    pub failure: Option<ExchangeError>,
}

/// Sends its [`Confirm`] when it is dropped.
#[derive(Debug)]
pub struct Ticket {
    number: u64,
    /// `None` for a dead letter of a volatile queue.
    confirms: Option<UnboundedSender<Confirm>>,
    failure: OnceLock<ExchangeError>,
    /// An error that only confirms report. It must not hide the failure of another queue.
    refusal: OnceLock<ExchangeError>,
    /// The error of a queue that has ended meanwhile. It counts only if no queue has the message.
    absence: OnceLock<ExchangeError>,
    is_taken: AtomicBool,
    _memory: MemoryPermit,
}

impl Ticket {
    pub fn new(number: u64, confirms: UnboundedSender<Confirm>, memory: MemoryPermit) -> Self {
        Self {
            number,
            confirms: Some(confirms),
            failure: OnceLock::new(),
            refusal: OnceLock::new(),
            absence: OnceLock::new(),
            is_taken: AtomicBool::new(false),
            _memory: memory,
        }
    }

    pub(crate) fn unconfirmed(memory: MemoryPermit) -> Self {
        Self {
            number: 0,
            confirms: None,
            failure: OnceLock::new(),
            refusal: OnceLock::new(),
            absence: OnceLock::new(),
            is_taken: AtomicBool::new(false),
            _memory: memory,
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(confirms) = &self.confirms {
            let absence = self.absence.take().filter(|_| !self.is_taken.load(Relaxed));
            // The channel may have closed.
            drop(
                confirms.send(Confirm {
                    number: self.number,
                    failure: self
                        .failure
                        .take()
                        .or_else(|| self.refusal.take())
                        .or(absence),
                }),
            );
        }
    }
}

/// The part of one queue in a ticket. It fails unless it is ended, so a dropped task cannot confirm
/// a message.
#[derive(Debug)]
pub(crate) struct Share(Option<Arc<Ticket>>);

impl Share {
    pub(crate) fn of(ticket: &Arc<Ticket>) -> Self {
        Self(Some(Arc::clone(ticket)))
    }

    pub(crate) fn end(mut self, result: Result<(), ExchangeError>) {
        let Some(ticket) = self.0.take() else { return };
        let Err(error) = result else {
            return ticket.is_taken.store(true, Relaxed);
        };
        let slot = match error.refusal {
            Refusal::Full | Refusal::NotFound => &ticket.refusal,
            _ => &ticket.failure,
        };
        slot.get_or_init(|| error);
    }

    /// Ends the part of a queue that was deleted during the publish. The message then counts as
    /// published after that. It is too late to return a mandatory one, so it may be refused.
    pub(crate) fn end_without_queue(mut self, parcel: &Parcel) {
        let error = || Refusal::Full.error(format!("{} was deleted", parcel.queue));
        if parcel.queue.delays_for().is_some() {
            self.end(Err(error()));
        } else if let Some(ticket) = self.0.take().filter(|_| parcel.is_mandatory) {
            ticket.absence.get_or_init(error);
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if let Some(ticket) = &self.0 {
            ticket
                .failure
                .get_or_init(|| BrokerError::shutting_down().into());
        }
    }
}

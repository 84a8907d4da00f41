//! Reports the outcome of a publish once all of its queues have answered.

use std::sync::{Arc, OnceLock};

use quipu_metadata::BrokerError;
use quipu_node::MemoryPermit;
use tokio::sync::mpsc::UnboundedSender;

use crate::error::{ExchangeError, Refusal};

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
    _memory: MemoryPermit,
}

impl Ticket {
    pub fn new(number: u64, confirms: UnboundedSender<Confirm>, memory: MemoryPermit) -> Self {
        Self {
            number,
            confirms: Some(confirms),
            failure: OnceLock::new(),
            refusal: OnceLock::new(),
            _memory: memory,
        }
    }

    pub(crate) fn unconfirmed(memory: MemoryPermit) -> Self {
        Self {
            number: 0,
            confirms: None,
            failure: OnceLock::new(),
            refusal: OnceLock::new(),
            _memory: memory,
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(confirms) = &self.confirms {
            // The channel may have closed.
            drop(confirms.send(Confirm {
                number: self.number,
                failure: self.failure.take().or_else(|| self.refusal.take()),
            }));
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
        if let (Some(ticket), Err(error)) = (self.0.take(), result) {
            let slot = match error.refusal {
                Refusal::Full | Refusal::NotFound => &ticket.refusal,
                _ => &ticket.failure,
            };
            slot.get_or_init(|| error);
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

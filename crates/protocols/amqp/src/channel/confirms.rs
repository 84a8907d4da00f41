//! Collects the outcomes of a channel's messages, and returns them in their order.

use std::collections::VecDeque;

use quipu_broker::api::{
    MemoryPermit,
    amqp::{Confirm, ExchangeError, Ticket},
};
use tokio::sync::mpsc;

#[derive(Debug)]
pub(super) struct Confirms {
    sender: mpsc::UnboundedSender<Confirm>,
    arrivals: mpsc::UnboundedReceiver<Confirm>,
    /// The number of messages whose outcomes were returned.
    returned: u64,
    /// The outcomes of the later messages, as far as they are known.
    open: VecDeque<Option<Result<(), ExchangeError>>>,
}

impl Default for Confirms {
    fn default() -> Self {
        let (sender, arrivals) = mpsc::unbounded_channel();
        Self {
            sender,
            arrivals,
            returned: 0,
            open: VecDeque::new(),
        }
    }
}

impl Confirms {
    pub(super) fn ticket(&mut self, memory: MemoryPermit) -> Ticket {
        self.open.push_back(None);
        Ticket::new(
            self.returned + self.open.len() as u64,
            self.sender.clone(),
            memory,
        )
    }

    pub(super) fn returned(&self) -> u64 {
        self.returned
    }

    pub(super) fn is_complete(&self) -> bool {
        self.open.is_empty()
    }

    /// Resolves when a further outcome is known. This method is cancel safe.
    pub(super) async fn arrived(&mut self) {
        let mut next = self.arrivals.recv().await;
        while let Some(Confirm { number, failure }) = next {
            self.open[(number - self.returned - 1) as usize] = Some(failure.map_or(Ok(()), Err));
            next = self.arrivals.try_recv().ok();
        }
    }

    /// Returns the number of the last message of a run that is stored, or of one that has failed.
    pub(super) fn next(&mut self) -> Option<(u64, Result<(), ExchangeError>)> {
        let first = self.open.pop_front_if(|it| it.is_some())??;
        self.returned += 1;
        while first.is_ok()
            && self
                .open
                .pop_front_if(|it| matches!(it, Some(Ok(()))))
                .is_some()
        {
            self.returned += 1;
        }
        Some((self.returned, first))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_confirm_covers_no_message_whose_outcome_is_open() {
        let mut confirms = Confirms::default();
        let [first, second, third] = [(); 3].map(|()| confirms.ticket(MemoryPermit::default()));
        let mut end = |ticket| {
            drop(ticket);
            confirms.arrived().now_or_never().unwrap();
            confirms
                .next()
                .map(|(number, result)| (number, result.is_ok()))
        };
        assert_eq!(end(second), None);
        assert_eq!(end(first), Some((2, true)));
        assert_eq!(end(third), Some((3, true)));
        assert!(confirms.is_complete());
    }
}

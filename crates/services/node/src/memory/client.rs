//! The part of the memory budgets that one user, or one address without a user, may use.

use std::sync::Arc;

use quipu_metadata::{BrokerError, Reason};
use quipu_model::Holder;
use quipu_transport::{ClientBudget, ClientBudgets, HolderShare, Lease, Shares};

use super::{
    MAX_SMALL_REQUEST_BYTES, MAX_TINY_REQUEST_BYTES, MemoryBudget, MemoryPermit, least_response,
    response_room,
};

/// The memory budgets of a node that its clients use.
#[derive(Debug)]
struct Budgets {
    requests: MemoryBudget,
    /// Limits the declared lengths of large requests that have not arrived completely. Their sum
    /// stays below the request budget, so each large request can complete and memory remains for
    /// small requests.
    large_requests: MemoryBudget,
    responses: MemoryBudget,
}

impl Budgets {
    fn check_response(&self, bytes: usize) -> Result<(), BrokerError> {
        let total = self.responses.total();
        if bytes <= total {
            return Ok(());
        }
        let message = format!(
            "the response needs {bytes} bytes, and all responses of the node together may hold {total}: give the broker more --memory"
        );
        Err(BrokerError::new(Reason::BatchTooLarge, message))
    }
}

/// The shares of each holder in the memory budgets of a node.
#[derive(Debug)]
pub struct ClientShares {
    budgets: Arc<Budgets>,
    requests: Shares,
    /// Limits the declared lengths of large requests. This share is separate from `requests`,
    /// because a client can declare a length without sending the bytes. It has half the size, so
    /// that both together leave room for the others.
    large_requests: Shares,
    responses: Shares,
}

impl ClientShares {
    pub fn new(requests: &MemoryBudget, responses: &MemoryBudget, listed: &ClientBudgets) -> Self {
        let max_large = requests.total().saturating_sub(MAX_SMALL_REQUEST_BYTES);
        Self {
            requests: listed.add(ClientBudget::Requests, requests.total()),
            large_requests: listed.add(ClientBudget::Requests, requests.total() / 2),
            responses: listed.add(ClientBudget::Responses, responses.total()),
            budgets: Arc::new(Budgets {
                requests: requests.clone(),
                large_requests: MemoryBudget::new(max_large),
                responses: responses.clone(),
            }),
        }
    }

    /// Returns the memory for the requests and responses of a client.
    pub fn of(&self, holder: &Holder) -> ClientMemory {
        ClientMemory(Arc::new(Own {
            budgets: Arc::clone(&self.budgets),
            requests: self.requests.of(holder.clone()),
            large_requests: self.large_requests.of(holder.clone()),
            responses: self.responses.of(holder.clone()),
        }))
    }
}

/// The memory for the requests and responses of a client. Each request first takes a part of the
/// share of the client's holder, and then memory of the node. So only a large holder waits, and
/// the others do not queue behind its requests.
#[derive(Clone, Debug)]
pub struct ClientMemory(Arc<Own>);

#[derive(Debug)]
struct Own {
    budgets: Arc<Budgets>,
    requests: HolderShare,
    large_requests: HolderShare,
    responses: HolderShare,
}

/// The right to read the records of a response.
#[derive(Debug)]
pub(crate) struct ResponseTurn {
    lease: Lease,
    budgets: Arc<Budgets>,
}

impl ResponseTurn {
    /// Waits for the memory that the records have turned out to need.
    pub(crate) async fn reserve(mut self, bytes: usize) -> Result<MemoryPermit, BrokerError> {
        if bytes == 0 {
            return Ok(MemoryPermit::default());
        }
        self.budgets.check_response(bytes)?;
        self.lease.set(bytes);
        Ok(self.budgets.responses.wait(bytes).await?.with(self.lease))
    }
}

impl ClientMemory {
    /// Returns the size of the largest request that can get its memory.
    pub fn max_request_bytes(&self) -> usize {
        self.0.budgets.large_requests.total()
    }

    /// Waits until the client may send a request of this size. The permit holds a part of its
    /// share, but no memory. The caller keeps it until the request is answered.
    pub async fn admit_request(&self, bytes: usize) -> MemoryPermit {
        let share = match bytes <= MAX_SMALL_REQUEST_BYTES {
            true => &self.0.requests,
            false => &self.0.large_requests,
        };
        MemoryPermit::default().with(share.take(bytes).await)
    }

    /// Like [`Self::admit_request`], for a request that has arrived already and cannot wait.
    ///
    /// # Errors
    /// Returns a retryable error if the client's holder has no room.
    pub fn admit_arrived_request(&self, bytes: usize) -> Result<Lease, BrokerError> {
        take_now(&self.0.requests, bytes, "requests")
    }

    /// Gives stalled requests of other holders the time to lose their memory, before a request that
    /// has arrived takes its own. The lease keeps these holders from taking it again.
    pub async fn wait_for_room(&self, bytes: usize) {
        let budget = &self.0.budgets.requests;
        if !budget.has_ample_room(bytes) && self.0.requests.fits(bytes) {
            let _lease = self.0.requests.count(bytes.min(MAX_SMALL_REQUEST_BYTES));
            budget.wait_for_room(bytes).await;
        }
    }

    /// Returns whether the requests of the client's holder have more memory than they leave free.
    pub fn exceeds_request_share(&self) -> bool {
        let Own {
            budgets,
            requests,
            large_requests,
            ..
        } = &*self.0;
        requests.is_exceeded()
            || large_requests.is_exceeded()
            || requests.held() + large_requests.held() > budgets.requests.free()
    }

    /// Returns the share for a stream, which reads its next request only while that has room.
    pub fn request_share(&self) -> HolderShare {
        self.0.requests.clone()
    }

    /// Waits until a request of more than [`MAX_SMALL_REQUEST_BYTES`] may arrive. The permit holds
    /// no memory: the caller reserves memory as bytes arrive, and keeps the permit until the
    /// request is complete.
    ///
    /// # Errors
    /// Returns an error if the request exceeds the total budget for large requests.
    pub async fn admit_large_request(&self, bytes: usize) -> Result<MemoryPermit, BrokerError> {
        self.0.budgets.large_requests.wait(bytes).await
    }

    /// Waits for memory for an admitted request.
    ///
    /// # Errors
    /// Returns an error if the request exceeds the total memory for requests.
    pub async fn reserve_for_request(&self, bytes: usize) -> Result<MemoryPermit, BrokerError> {
        self.0.budgets.requests.wait(bytes).await
    }

    /// Returns the size to which a response should limit itself now. One batch may exceed it.
    pub fn response_room(&self) -> usize {
        // A holder can have half of the budget.
        let in_share = response_room(self.0.responses.room(), self.0.responses.total() / 2);
        in_share.min(self.0.budgets.responses.response_room())
    }

    /// Waits until the client has room for a small response. A reader that waits here has no
    /// records in memory.
    pub(crate) async fn response_turn(&self) -> ResponseTurn {
        let least = least_response(self.0.responses.total() / 2);
        ResponseTurn {
            lease: self.0.responses.take(least).await,
            budgets: Arc::clone(&self.0.budgets),
        }
    }

    /// Waits for memory for a fetch response. The caller keeps the permit until the response is
    /// sent.
    ///
    /// # Errors
    /// Returns an error if the response exceeds the total memory for fetch responses.
    pub async fn reserve_for_response(&self, bytes: usize) -> Result<MemoryPermit, BrokerError> {
        if bytes == 0 {
            return Ok(MemoryPermit::default());
        }
        self.0.budgets.check_response(bytes)?;
        let lease = self.0.responses.take(bytes).await;
        Ok(self.0.budgets.responses.wait(bytes).await?.with(lease))
    }

    /// Like [`Self::reserve_for_response`], without waiting.
    ///
    /// # Errors
    /// Returns an error if the memory is not available now.
    pub fn take_for_response(&self, bytes: usize) -> Result<MemoryPermit, BrokerError> {
        self.0.budgets.check_response(bytes)?;
        let memory = self.0.budgets.responses.take(bytes)?;
        Ok(memory.with(take_now(&self.0.responses, bytes, "responses")?))
    }

    /// Takes memory for batches that the client may ask for soon, unless responses may need it.
    pub fn take_spare(&self, bytes: usize) -> Option<MemoryPermit> {
        let share = &self.0.responses;
        let is_spare = share.room().saturating_sub(bytes) >= share.total() / 4;
        let lease = is_spare.then(|| share.count(bytes))?;
        Some(self.0.budgets.responses.take_spare(bytes)?.with(lease))
    }
}

/// Never refuses a tiny amount, so that the small calls of a large holder go on.
fn take_now(share: &HolderShare, bytes: usize, what: &str) -> Result<Lease, BrokerError> {
    if bytes <= MAX_TINY_REQUEST_BYTES || share.fits(bytes) {
        return Ok(share.count(bytes));
    }
    let message = format!(
        "the {what} in flight of this user or address hold its share of {} bytes: retry shortly, use fewer calls at a time, or give the broker more --memory",
        share.total()
    );
    Err(BrokerError::new(Reason::Overloaded, message))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn stalled_responses_of_any_size_stop_only_their_own_holder() {
        let (budget, listed) = (MemoryBudget::new(64 << 20), ClientBudgets::default());
        let shares = ClientShares::new(&MemoryBudget::new(0), &budget, &listed);
        let [greedy, quiet] = [1, 2].map(|host| Holder::at([10, 0, 0, host].into()));
        let (stalling, reading) = (shares.of(&greedy), shares.of(&quiet));
        let stall = || stalling.reserve_for_response(1 << 20).now_or_never();
        let stalled = Vec::from_iter(std::iter::from_fn(stall));
        assert_eq!(stalled.len(), 32);
        assert!(stalling.response_turn().now_or_never().is_none());
        let refused = stalling.take_for_response(1 << 20).unwrap_err();
        assert_eq!(refused.reason, Reason::Overloaded);
        let usage = &listed.fullest()[&ClientBudget::Responses];
        assert_eq!(usage.largest, Some((greedy, 32 << 20)));
        reading.take_for_response(8 << 20).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn holders_that_fill_the_requests_in_a_row_exceed_their_shares_until_a_call_fits() {
        const MB: usize = 1_000_000;
        let (budget, listed) = (
            MemoryBudget::with_reserve(24 << 20),
            ClientBudgets::default(),
        );
        let shares = ClientShares::new(&budget, &MemoryBudget::new(0), &listed);
        let of = |host: u8| shares.of(&Holder::at([10, 0, 0, host].into()));
        let mut stalled = Vec::new();
        for host in 1..=6 {
            while let Some(mut permit) = of(host).admit_request(MB).now_or_never() {
                permit.merge(budget.take(MB).unwrap());
                stalled.push((of(host), permit));
            }
        }
        assert!(!budget.has_ample_room(MB) && budget.has_ample_room(1000));
        let neighbour = of(7);
        let mut waiting = Box::pin(neighbour.wait_for_room(MB));
        assert!((&mut waiting).now_or_never().is_none());
        while let Some(at) = stalled.iter().position(|it| it.0.exceeds_request_share()) {
            stalled.remove(at);
        }
        assert!(waiting.now_or_never().is_some());
        assert!(budget.has_ample_room(MB) && !stalled.is_empty());
    }
}

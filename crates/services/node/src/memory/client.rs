//! The part of the memory budgets that the clients of one address may use.

use std::net::IpAddr;

use quipu_metadata::BrokerError;
use quipu_transport::{AddressShare, AddressShares};

use super::{MAX_SMALL_REQUEST_BYTES, MemoryBudget, MemoryPermit, response_room};

/// The memory budgets of a node that its clients use.
#[derive(Clone, Debug)]
struct Budgets {
    requests: MemoryBudget,
    /// Limits the declared lengths of large requests that have not arrived completely. Their sum
    /// stays below the request budget, so each large request can complete and memory remains for
    /// small requests.
    large_requests: MemoryBudget,
    responses: MemoryBudget,
}

/// The shares of each address in the memory budgets of a node.
#[derive(Debug)]
pub struct ClientShares {
    budgets: Budgets,
    requests: AddressShares,
    /// Limits the declared lengths of large requests. This share is separate from `requests`,
    /// because a client can declare a length without sending the bytes.
    large_requests: AddressShares,
    responses: AddressShares,
}

impl ClientShares {
    pub fn new(requests: &MemoryBudget, responses: &MemoryBudget) -> Self {
        let max_large = requests.total().saturating_sub(MAX_SMALL_REQUEST_BYTES);
        Self {
            requests: requests.address_shares(),
            large_requests: requests.address_shares(),
            responses: responses.address_shares(),
            budgets: Budgets {
                requests: requests.clone(),
                large_requests: MemoryBudget::new(max_large),
                responses: responses.clone(),
            },
        }
    }

    /// Returns the memory for the requests and responses of a client.
    pub fn of(&self, client: IpAddr) -> ClientMemory {
        ClientMemory {
            budgets: self.budgets.clone(),
            requests: self.requests.of(client),
            large_requests: self.large_requests.of(client),
            responses: self.responses.of(client),
        }
    }
}

/// The memory for the requests and responses of a client. Each request first takes a part of the
/// share of the client's address, and then memory of the node.
#[derive(Clone, Debug)]
pub struct ClientMemory {
    budgets: Budgets,
    requests: AddressShare,
    large_requests: AddressShare,
    responses: AddressShare,
}

impl ClientMemory {
    /// Returns the size of the largest request that can get its memory.
    pub fn max_request_bytes(&self) -> usize {
        self.budgets.large_requests.total()
    }

    /// Waits until the client's address may send a request of this size. The permit holds a part of
    /// the address's share, but no memory. The caller keeps it until the request is answered.
    pub async fn admit_request(&self, bytes: usize) -> MemoryPermit {
        let share = match bytes <= MAX_SMALL_REQUEST_BYTES {
            true => &self.requests,
            false => &self.large_requests,
        };
        share.take(bytes).await.into()
    }

    /// Waits until a request of more than [`MAX_SMALL_REQUEST_BYTES`] may arrive. The permit holds
    /// no memory: the caller reserves memory as bytes arrive, and keeps the permit until the
    /// request is complete.
    ///
    /// # Errors
    /// Returns an error if the request exceeds the total budget for large requests.
    pub async fn admit_large_request(&self, bytes: usize) -> Result<MemoryPermit, BrokerError> {
        self.budgets.large_requests.wait(bytes).await
    }

    /// Waits for memory for an admitted request.
    ///
    /// # Errors
    /// Returns an error if the request exceeds the total memory for requests.
    pub async fn reserve_for_request(&self, bytes: usize) -> Result<MemoryPermit, BrokerError> {
        self.budgets.requests.wait(bytes).await
    }

    /// Like [`MemoryBudget::response_room`], also within the share of the client's address.
    pub fn response_room(&self) -> usize {
        let in_share = response_room(self.responses.free(), self.responses.total());
        in_share.min(self.budgets.responses.response_room())
    }

    /// Waits for memory for a fetch response. The caller keeps the permit until the response is
    /// sent.
    ///
    /// # Errors
    /// Returns an error if the response exceeds the total memory for fetch responses.
    pub async fn reserve_for_response(&self, bytes: usize) -> Result<MemoryPermit, BrokerError> {
        let mut permit = MemoryPermit::from(self.responses.take(bytes).await);
        permit.merge(self.budgets.responses.wait(bytes).await?);
        Ok(permit)
    }
}

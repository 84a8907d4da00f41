//! Shares of a limited resource, one for each client address.
//!
//! A broker cannot know which of its clients are hostile or broken. With only a global limit, one
//! client could lock out the others, so each address can use only a part of the resource.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The shares of all addresses. An address without permits and connections takes no memory.
#[derive(Debug)]
pub struct AddressShares {
    /// The share of an address.
    amount: u32,
    used: Mutex<HashMap<IpAddr, Weak<Semaphore>>>,
}

impl AddressShares {
    /// Gives each address `amount`, and at least 1.
    pub fn new(amount: usize) -> Self {
        Self {
            amount: u32::try_from(amount).unwrap_or(u32::MAX).max(1),
            used: Mutex::default(),
        }
    }

    /// Returns the share of a client's address.
    pub fn of(&self, client: IpAddr) -> AddressShare {
        let client = client_network(client);
        let mut used = self.used.lock();
        let known = used.get(&client).and_then(Weak::upgrade);
        let semaphore = known.unwrap_or_else(|| {
            if used.len() == used.capacity() {
                used.retain(|_, semaphore| semaphore.strong_count() > 0);
            }
            let semaphore = Arc::new(Semaphore::new(self.amount as usize));
            used.insert(client, Arc::downgrade(&semaphore));
            semaphore
        });
        AddressShare {
            amount: self.amount,
            semaphore,
        }
    }
}

/// Returns the address that identifies a client. IPv6 addresses are grouped by /64 prefix, because
/// a host usually has the whole prefix.
pub fn client_network(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => {
            let network = address.to_bits() & !u128::from(u64::MAX);
            Ipv6Addr::from_bits(network).into()
        }
        address @ IpAddr::V4(_) => address,
    }
}

/// The share of one address. Clones refer to the same share.
#[derive(Clone, Debug)]
pub struct AddressShare {
    amount: u32,
    semaphore: Arc<Semaphore>,
}

impl AddressShare {
    /// Returns the size of the share.
    pub fn total(&self) -> usize {
        self.amount as usize
    }

    /// Returns the part of the share that is unused.
    pub fn free(&self) -> usize {
        self.semaphore.available_permits()
    }

    /// Takes one unit, or returns `None` if the share is used up.
    pub fn take_one(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.semaphore).try_acquire_owned().ok()
    }

    /// Waits until the share has `amount` left and takes it. If `amount` exceeds the share, takes
    /// the whole share instead of waiting forever.
    pub async fn take(&self, amount: usize) -> Option<OwnedSemaphorePermit> {
        let amount = u32::try_from(amount).unwrap_or(u32::MAX).min(self.amount);
        let semaphore = Arc::clone(&self.semaphore);
        // The semaphore is never closed.
        semaphore.acquire_many_owned(amount).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn address_cannot_use_the_share_of_another() {
        let shares = AddressShares::new(2);
        let [first, second] = ["10.0.0.1", "10.0.0.2"].map(|text| shares.of(address(text)));
        let held = [first.take_one().unwrap(), first.take_one().unwrap()];
        // Another connection from the same address.
        assert!(shares.of(address("::ffff:10.0.0.1")).take_one().is_none());
        assert!(second.take_one().is_some());
        drop(held);
        assert!(first.take_one().is_some());
    }

    #[test]
    fn ipv6_network_is_one_client() {
        let shares = AddressShares::new(1);
        let _held = shares.of(address("2001:db8::1")).take_one().unwrap();
        assert!(shares.of(address("2001:db8::ffff:2")).take_one().is_none());
        assert!(shares.of(address("2001:db8:0:1::1")).take_one().is_some());
    }

    #[test]
    fn unused_shares_are_forgotten() {
        let shares = AddressShares::new(1);
        for host in 0..10_000_u32 {
            let _held = shares.of(IpAddr::V4(host.into())).take_one().unwrap();
        }
        assert!(shares.used.lock().len() < 100);
    }

    #[tokio::test]
    async fn large_request_takes_the_whole_share() {
        let share = AddressShares::new(10).of(address("10.0.0.1"));
        let held = share.take(100).await.unwrap();
        assert!(share.take_one().is_none());
        drop(held);
        assert!(share.take_one().is_some());
    }
}

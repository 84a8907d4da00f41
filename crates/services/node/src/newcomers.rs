//! Keeps the last places for producers in a partition from going to one application.
//!
//! A partition remembers each idempotent producer for at least a day, so an application that opens
//! one for each record would fill all places. The last tenth therefore goes to each holder only at
//! a limited rate. That needs no knowledge of who has the other places, which a new leader lacks.

use std::{collections::BTreeMap, fmt, net::IpAddr, time::Duration};

use parking_lot::Mutex;
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{PartitionKey, acl::Principal, batch::BatchHeader};
use quipu_storage::{MAX_PRODUCERS, RESERVED_PRODUCERS};
use quipu_transport::client_network;
use tokio::time::Instant;

use crate::node::RequestPartition;

/// With this many free places, holders are counted, so that the status can name the largest.
const COUNTED_PLACES: usize = 2 * RESERVED_PRODUCERS;
const COUNT_INTERVAL: Duration = Duration::from_hours(1);
/// In each interval, a holder gets one in this many of the free places. It then leaves a quarter of
/// the reserve until the first producers expire.
const SHARE_DIVISOR: usize = 20;

/// The one to whom the use of a shared resource counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    User(Principal),
    Address(IpAddr),
    /// Any node can continue their calls, so a leader does not learn who they are.
    RecordsClients,
}

impl Holder {
    /// Returns the user, or the address of a client without one.
    pub fn of(user: &Principal, address: IpAddr) -> Self {
        match *user == Principal::anonymous() {
            true => Self::Address(client_network(address)),
            false => Self::User(user.clone()),
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(user) => write!(f, "{user}"),
            Self::Address(address) => write!(f, "the address {address}"),
            Self::RecordsClients => f.write_str("the service Records"),
        }
    }
}

/// The new producers of the crowded partitions that a node leads.
#[derive(Debug, Default)]
pub struct Newcomers(Mutex<BTreeMap<PartitionKey, Counts>>);

#[derive(Debug)]
struct Counts {
    since: Instant,
    free_places: usize,
    by_holder: BTreeMap<Holder, usize>,
}

/// A partition that has used at least 80 % of its places for producers, and still gets new ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CrowdedPartition {
    pub key: PartitionKey,
    pub producers: usize,
    /// The holder with the most new producers in this hour.
    pub largest: Holder,
}

impl CrowdedPartition {
    /// Returns the used share of the places.
    pub fn ratio(&self) -> f64 {
        self.producers as f64 / MAX_PRODUCERS as f64
    }
}

impl Newcomers {
    /// Counts a batch if it is the first one of its producer.
    ///
    /// # Errors
    /// Returns an error if the holder has had its share of the last places. It is not retryable:
    /// the refusal outlasts the retries of a client, which would report only their timeout.
    pub fn admit(
        &self,
        found: &RequestPartition,
        batch: &BatchHeader,
        holder: impl FnOnce() -> Holder,
    ) -> Result<(), BrokerError> {
        let partition = &found.running.partition;
        let is_first = batch.producer_id.is_some() && batch.base_sequence.get() == 0;
        if !is_first || !partition.is_leader() {
            return Ok(());
        }
        let free = partition.places_for_new(batch.producer_id);
        let Some(free) = free.filter(|it| *it <= COUNTED_PLACES) else {
            return Ok(());
        };
        let holder = holder();
        if self.count(partition.key(), free, &holder) {
            return Ok(());
        }
        let message = format!(
            "partition {} of {} has {} of at most {MAX_PRODUCERS} producers, and refuses further new ones of {holder} in this hour: reuse producers, or lower the cluster's producer.id.expiration.ms",
            partition.key().partition,
            found.topic.topic.name,
            MAX_PRODUCERS - free,
        );
        Err(BrokerError::new(Reason::InvalidRequest, message))
    }

    /// Returns whether the holder gets one of the free places.
    fn count(&self, key: PartitionKey, free_places: usize, holder: &Holder) -> bool {
        let mut partitions = self.0.lock();
        let counts = partitions.entry(key).or_insert_with(Counts::new);
        if counts.since.elapsed() >= COUNT_INTERVAL {
            *counts = Counts::new();
        }
        counts.free_places = free_places;
        let held = counts.by_holder.get(holder).copied().unwrap_or(0);
        let is_admitted = free_places > RESERVED_PRODUCERS || held * SHARE_DIVISOR < free_places;
        // Each holder in the map has taken a place, which bounds its size.
        if is_admitted {
            counts.by_holder.insert(holder.clone(), held + 1);
        }
        is_admitted
    }

    /// Returns the crowded partition with the fewest free places.
    pub fn most_crowded(&self) -> Option<CrowdedPartition> {
        let mut partitions = self.0.lock();
        partitions.retain(|_, it| it.since.elapsed() < COUNT_INTERVAL && !it.by_holder.is_empty());
        let (key, counts) = partitions.iter().min_by_key(|it| it.1.free_places)?;
        let (largest, _) = counts.by_holder.iter().max_by_key(|it| it.1)?;
        Some(CrowdedPartition {
            key: *key,
            producers: MAX_PRODUCERS - counts.free_places,
            largest: largest.clone(),
        })
    }
}

impl Counts {
    fn new() -> Self {
        Self {
            since: Instant::now(),
            free_places: 0,
            by_holder: BTreeMap::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use quipu_metadata::METADATA_KEY as KEY;

    use super::*;

    fn address(host: u8) -> Holder {
        Holder::of(&Principal::anonymous(), [10, 0, 0, host].into())
    }

    /// Opens producers until one is refused, and returns their number.
    fn flood(newcomers: &Newcomers, free: &mut usize, holder: &Holder) -> usize {
        let before = *free;
        while newcomers.count(KEY, *free, holder) {
            *free -= 1;
        }
        before - *free
    }

    #[tokio::test(start_paused = true)]
    async fn a_greedy_holder_leaves_places_to_the_others_for_a_whole_day() {
        let (newcomers, mut free) = (Newcomers::default(), COUNTED_PLACES);
        for hour in 0..27 {
            assert!(flood(&newcomers, &mut free, &address(1)) > 200, "{hour}");
            assert!(newcomers.count(KEY, free, &address(2)), "{hour}");
            let crowded = newcomers.most_crowded().unwrap();
            assert_eq!(crowded.largest, address(1));
            assert!(crowded.ratio() >= 0.9);
            tokio::time::advance(COUNT_INTERVAL).await;
        }
        assert!(free > RESERVED_PRODUCERS / 4, "{free}");
        assert_eq!(newcomers.most_crowded(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn each_new_leader_gives_a_greedy_holder_only_a_small_share() {
        let mut free = RESERVED_PRODUCERS;
        for _ in 0..10 {
            flood(&Newcomers::default(), &mut free, &address(1));
        }
        assert!(free > RESERVED_PRODUCERS / 2, "{free}");
    }

    #[test]
    fn a_user_is_one_holder_on_all_its_addresses() {
        let of = |host: u8| Holder::of(&Principal::admin(), [10, 0, 0, host].into());
        assert_eq!(of(1), of(2));
        assert_ne!(address(1), address(2));
    }
}

//! Keeps the last places of a stored table from going to one application.
//!
//! Producers, groups and transactional ids keep their places for hours or days, so an application
//! that opens one for each record would fill them all. A new leader does not know who has them.
//! The rule of budgets therefore applies to the new places of each hour, in the last tenth.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use quipu_coordinator::group::{GroupCoordinator, GroupError, GroupId};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Holder, PartitionKey, TopicName, batch::BatchHeader, budget::Places};
use quipu_replication::Partition;
use quipu_storage::MAX_PRODUCERS;
use tokio::time::Instant;

/// From this share of used places on, holders are counted, so that the status can name the largest.
const COUNTED_RATIO: f64 = 0.8;
const RESERVED_RATIO: f64 = 0.9;
const COUNT_INTERVAL: Duration = Duration::from_hours(1);
/// In each interval, a holder gets one in this many of the free places. It then leaves a quarter of
/// the reserve for a day.
const SHARE_DIVISOR: usize = 20;

/// A table with limited places. The coordinators of a node count their newcomers together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    Producers(PartitionKey),
    Groups,
    TransactionalIds,
}

impl std::fmt::Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Producers(key) => write!(f, "producers of partition {key}"),
            Self::Groups => f.write_str("groups"),
            Self::TransactionalIds => f.write_str("transactional ids"),
        }
    }
}

/// The new entries of the crowded tables that a node leads. Clones refer to the same counts.
#[derive(Clone, Debug, Default)]
pub struct Newcomers(Arc<Mutex<BTreeMap<Table, Counts>>>);

#[derive(Debug)]
struct Counts {
    since: Instant,
    places: Places,
    by_holder: BTreeMap<Holder, usize>,
    /// The holders in the map whose first refusal is in the log.
    refused: BTreeSet<Holder>,
}

/// A table that has used at least 80 % of its places, and still gets new entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CrowdedTable {
    pub table: Table,
    pub places: Places,
    /// The holder with the most new entries in this hour.
    pub largest: Holder,
}

/// A client whose request can add an entry to the table of a coordinator.
#[derive(Clone, Debug)]
pub struct Applicant {
    newcomers: Newcomers,
    holder: Holder,
}

impl Applicant {
    pub(crate) fn gets_place(&self, table: Table, places: Places) -> bool {
        self.newcomers.count(table, places, &self.holder)
    }

    /// Counts a group if it is new.
    ///
    /// # Errors
    /// Returns an error if the holder has had its share of the last places.
    pub fn admit_group(
        &self,
        groups: &GroupCoordinator,
        group: &GroupId,
    ) -> Result<(), GroupError> {
        match groups.places_for_new(group) {
            // A full coordinator has an error of its own.
            Some(places) if places.free() > 0 && !self.gets_place(Table::Groups, places) => {
                Err(GroupError::LimitReached {
                    what: "on a coordinator that is 90 % full, the new groups of a user or address in an hour",
                    max: places.free().div_ceil(SHARE_DIVISOR),
                    advice: "reuse groups, and delete abandoned ones with `quipu group delete`",
                })
            }
            _ => Ok(()),
        }
    }
}

impl Newcomers {
    pub fn applicant(&self, holder: Holder) -> Applicant {
        let newcomers = self.clone();
        Applicant { newcomers, holder }
    }

    /// Counts a batch if it is the first one of its producer.
    ///
    /// # Errors
    /// Returns an error if the holder has had its share of the last places. It is not retryable:
    /// the refusal outlasts the retries of a client, which would report only their timeout.
    pub fn admit(
        &self,
        topic: &TopicName,
        partition: &Partition,
        batch: &BatchHeader,
        holder: &Holder,
    ) -> Result<(), BrokerError> {
        let is_first = batch.producer_id.is_some() && batch.base_sequence.get() == 0;
        if !is_first || !partition.is_leader() {
            return Ok(());
        }
        let Some(free) = partition.places_for_new(batch.producer_id) else {
            return Ok(());
        };
        let (used, total) = (MAX_PRODUCERS - free, MAX_PRODUCERS);
        if self.count(
            Table::Producers(partition.key()),
            Places { used, total },
            holder,
        ) {
            return Ok(());
        }
        let message = format!(
            "partition {} of {topic} has {used} of at most {total} producers, and refuses further new ones of {holder} in this hour: reuse producers, or lower the cluster's producer.id.expiration.ms",
            partition.key().partition,
        );
        Err(BrokerError::new(Reason::InvalidRequest, message))
    }

    /// Returns whether the holder gets one of the free places.
    fn count(&self, table: Table, places: Places, holder: &Holder) -> bool {
        if places.ratio() < COUNTED_RATIO {
            return true;
        }
        let mut tables = self.0.lock();
        let counts = tables.entry(table).or_insert_with(|| Counts::new(places));
        if counts.since.elapsed() >= COUNT_INTERVAL {
            *counts = Counts::new(places);
        }
        counts.places = places;
        let held = counts.by_holder.get(holder).copied().unwrap_or(0);
        let is_admitted = places.ratio() < RESERVED_RATIO || held * SHARE_DIVISOR < places.free();
        // Each holder in the map has taken a place, which bounds its size.
        if is_admitted {
            counts.by_holder.insert(holder.clone(), held + 1);
        } else if held > 0 && counts.refused.insert(holder.clone()) {
            tracing::warn!(
                %holder, used = places.used, limit = places.total,
                "further new {table} are refused to this user or address for up to an hour: let its application reuse them"
            );
        }
        is_admitted
    }

    /// Returns the crowded tables, the fullest first.
    pub fn crowded(&self) -> Vec<CrowdedTable> {
        let mut tables = self.0.lock();
        tables.retain(|_, it| it.since.elapsed() < COUNT_INTERVAL);
        let crowded = tables.iter().filter_map(|(table, counts)| {
            let (largest, _) = counts.by_holder.iter().max_by_key(|it| it.1)?;
            Some(CrowdedTable {
                table: *table,
                places: counts.places,
                largest: largest.clone(),
            })
        });
        let mut crowded = Vec::from_iter(crowded);
        crowded.sort_by(|a, b| b.places.ratio().total_cmp(&a.places.ratio()));
        crowded
    }
}

impl Counts {
    fn new(places: Places) -> Self {
        Self {
            since: Instant::now(),
            places,
            by_holder: BTreeMap::new(),
            refused: BTreeSet::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use quipu_coordinator::{
        Now,
        group::{Effects, Limits},
    };
    use quipu_metadata::METADATA_KEY;
    use quipu_model::TimestampMs;

    use super::*;

    const TABLE: Table = Table::Producers(METADATA_KEY);
    const RESERVE: usize = MAX_PRODUCERS / 10;

    fn address(host: u8) -> Holder {
        Holder::at([10, 0, 0, host].into())
    }

    fn with_free(free: usize) -> Places {
        let (used, total) = (MAX_PRODUCERS - free, MAX_PRODUCERS);
        Places { used, total }
    }

    /// Opens producers until one is refused, and returns their number.
    fn flood(newcomers: &Newcomers, places: &mut Places, holder: &Holder) -> usize {
        let before = places.used;
        while newcomers.count(TABLE, *places, holder) {
            places.used += 1;
        }
        places.used - before
    }

    #[tokio::test(start_paused = true)]
    async fn a_greedy_holder_leaves_places_to_the_others_for_a_whole_day() {
        let (newcomers, mut places) = (Newcomers::default(), with_free(2 * RESERVE));
        for hour in 0..27 {
            assert!(flood(&newcomers, &mut places, &address(1)) > 200, "{hour}");
            assert!(newcomers.count(TABLE, places, &address(2)), "{hour}");
            let crowded = &newcomers.crowded()[0];
            assert_eq!(crowded.largest, address(1));
            assert!(crowded.places.ratio() >= 0.9);
            assert_eq!(newcomers.0.lock()[&TABLE].refused, [address(1)].into());
            tokio::time::advance(COUNT_INTERVAL).await;
        }
        assert!(places.free() > RESERVE / 4, "{places:?}");
        assert_eq!(newcomers.crowded(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn each_new_leader_gives_a_greedy_holder_only_a_small_share() {
        let mut places = with_free(RESERVE);
        for _ in 0..10 {
            flood(&Newcomers::default(), &mut places, &address(1));
        }
        assert!(places.free() > RESERVE / 2, "{places:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_application_with_ever_new_groups_is_refused_before_the_others() {
        let mut groups = GroupCoordinator::new(Limits {
            groups: 100,
            ..Limits::default()
        });
        let now = Now {
            elapsed: Duration::ZERO,
            wall: TimestampMs::new(1),
            confirmed: true,
        };
        let newcomers = Newcomers::default();
        let mut create = |host: u8, number: usize| {
            let group = GroupId::new(&format!("group-{number}"))?;
            let applicant = newcomers.applicant(address(host));
            applicant.admit_group(&groups, &group)?;
            groups.create_share_group(now, &group, &mut Effects::default())
        };
        assert_eq!((0..).take_while(|it| create(1, *it).is_ok()).count(), 90);
        assert_eq!(create(1, 0), Ok(()), "its existing groups go on");
        assert_eq!(create(2, 1000), Ok(()));
    }
}

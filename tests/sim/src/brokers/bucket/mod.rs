//! Adds a faulty bucket to the brokers, with tiered topics, restore points and restores.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `unchanged` | Both tiers return the records that were sent, at their offsets |
//! | `skipped` | No read leaves out a record |
//! | `readable` | After the faults, all retained records can be read |
//! | `atomic` | Readers with `read_committed` agree with the end of each transaction |
//! | `compacted` | A compacted topic and its copies have the last record of each key |
//! | `lookup` | Lookups of times and of epochs agree with the records |
//! | `in-range` | A read of a retained record is never out of range |
//! | `retained` | Retention deletes nothing early, and deleted records stay deleted |
//! | `duplicate` | A repeated batch is stored once, also after its eviction |
//! | `covered` | Each retained offset is on the disk of a replica or in its list |
//! | `named` | The bucket has each object that a list or a restore point names |
//! | `lists` | Replicas have equal lists at equal entries, and reach the same entry |
//! | `garbage` | After the faults, the bucket has only what lists and current points need |
//! | `point` | A point has the records that were stable before it, or at least those of the last |
//! | `cut` | A complete point has each record that was acknowledged before its positions were stored |
//! | `restored` | A restore ends, with the offsets of its point |
//! | `kept` | A restored topic or stream has the items that were acknowledged before its point |
//! | `continued` | Each group, queue and stream group writes the output of each item of its input |
//! | `once` | A transaction's output is repeated only if it ended after the positions of a point |
//! | `revived` | No settlement, and no deletion of a group, a queue or a record is undone |
//! | `window` | A point stays for a window after the next one of the owner |
//! | `writer` | A copy of the nodes and a former owner change no object |
//! | `owner` | A running cluster loses its bucket only by force, and gets it back |
//! | `evicted` | A disk keeps the records of a missing object |
//! | `replaced` | The leader uploads the records of a missing object again |
//! | `salvaged` | After a forced recovery, a partition has the records that the bucket had |

mod contents;
mod disasters;
mod history;
pub(super) mod large_steps;
mod lists;
mod losses;
mod operator;
mod readers;
mod relay;
mod restores;
mod store;
mod take_over;
mod writers;

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use parking_lot::{Mutex, MutexGuard};
use quipu_broker::Outcome;
use quipu_model::{Offset, PartitionId};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

pub(crate) use self::store::{Access, FaultyBucket};
use self::{
    history::History, lists::Lists, losses::Losses, readers::Scan, relay::Relay, restores::Restored,
};
use super::{
    PROGRESS_TIMEOUT,
    client::{Client, Result, error},
    operator::new_topic,
};
use crate::{
    invariants::{Check, violated},
    mutants::Mutant,
    rng::Rng,
};

const POINT_INTERVAL_MS: i64 = 4000;
const RESTORE_WINDOW_MS: i64 = 20_000;
/// The limit of [`Log::RECENT`].
const RETENTION_BYTES: u64 = 30_000;

pub(super) const TOPICS: [&str; 3] = ["archive", "recent", "table"];

/// A partition whose history is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Log {
    topic: &'static str,
    partition: PartitionId,
}

impl Log {
    /// Tiered, and keeps all records.
    const ARCHIVE: Self = Self::new(TOPICS[0], 0);
    /// Tiered, and a client deletes records.
    const PRUNED: Self = Self::new(TOPICS[0], 1);
    /// Tiered, with retention by size. It has one producer and no transactions.
    const RECENT: Self = Self::new(TOPICS[1], 0);
    /// Compacted.
    const TABLE: Self = Self::new(TOPICS[2], 0);
    const ALL: [Self; 4] = [Self::ARCHIVE, Self::PRUNED, Self::RECENT, Self::TABLE];

    const fn new(topic: &'static str, partition: u32) -> Self {
        let partition = PartitionId::new(partition);
        Self { topic, partition }
    }
}

impl fmt::Display for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} p{}", self.topic, self.partition)
    }
}

/// The times that decide which changes a complete restore point has.
#[derive(Clone, Copy, Debug)]
pub(super) struct PointTimes {
    /// The point has the earlier commits and settlements, and the earlier transactions are whole.
    pub(super) positions: Instant,
    /// The point has the earlier topics and groups, and earlier records outside of transactions.
    pub(super) began: Instant,
    /// The point has no later change.
    pub(super) stored: Instant,
}

fn pending<T>(message: String) -> Result<T> {
    Err(error(Outcome::Definite, message))
}

/// The state that the clients share.
#[derive(Clone, Debug, Default)]
struct Workload {
    history: Arc<Mutex<History>>,
    lists: Lists,
    losses: Losses,
    restored: Arc<Mutex<Option<Restored>>>,
    stops_writers: Arc<AtomicBool>,
}

impl Workload {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }
}

/// The clients of the bucket's topics.
#[derive(Default)]
pub(super) struct BucketLoad {
    workload: Workload,
    relay: Relay,
    /// The time at which the clients of this cluster started.
    since: Option<Instant>,
    /// These tasks end by themselves, so that the outcome of each batch is known.
    writers: JoinSet<()>,
    others: JoinSet<()>,
    relays: JoinSet<()>,
    watchers: JoinSet<()>,
}

impl BucketLoad {
    pub(super) async fn start(&mut self, client: &mut Client) -> Check {
        self.relay.create(client).await?;
        client.until("progress", operator::set_bucket).await?;
        client.until("progress", create).await?;
        self.spawn(client);
        Ok(())
    }

    fn spawn(&mut self, client: &mut Client) {
        self.since = Some(Instant::now());
        self.relay.spawn(client, &mut self.relays);
        let load = || self.workload.clone();
        load().stops_writers.store(false, Relaxed);
        self.watchers.spawn(load().lists.watch(client.fork()));
        self.watchers
            .spawn(load().losses.watch(client.cluster.clone()));
        self.others.spawn(load().operate(client.fork()));
        for log in Log::ALL {
            self.writers
                .spawn(load().produce(client.fork(), log, false));
        }
        self.writers
            .spawn(load().produce(client.fork(), Log::ARCHIVE, true));
        if client.cluster.mutant.is_none() {
            self.writers.spawn(load().write_keys(client.fork()));
        }
        for number in 0..2 {
            self.writers.spawn(load().transact(client.fork(), number));
            self.others.spawn(load().read_anywhere(client.fork()));
        }
        self.others.spawn(load().delete_records(client.fork()));
        self.others.spawn(load().restore_topics(client.fork()));
        let (cluster, rng) = (client.cluster.clone(), Rng::new(client.rng.next()));
        self.others
            .spawn(cluster.bucket.clone().inject_faults(cluster, rng));
    }

    /// Ends the faults of the bucket, and stops the clients. Some runs first lose the bucket.
    pub(super) async fn stop(&mut self, client: &mut Client) -> Check {
        self.others.shutdown().await;
        client.cluster.bucket.end_faults();
        if client.cluster.mutant.is_none() && client.rng.per_mille(300) {
            take_over::take_over_by_mistake(client).await?;
        }
        self.workload.stops_writers.store(true, Relaxed);
        self.relay.end();
        let writers = std::mem::take(&mut self.writers).join_all();
        match timeout(PROGRESS_TIMEOUT, writers).await {
            Ok(_) => Ok(()),
            Err(_) => violated("progress", "a batch is not acknowledged".to_owned()),
        }
    }

    /// Checks a cluster without faults. Afterwards, the newest point has the whole history.
    pub(super) async fn check(&mut self, client: &mut Client) -> Check {
        let load = &self.workload;
        client.until("progress", operator::reset_settings).await?;
        load.losses.check(client).await?;
        self.relay.check(client).await?;
        self.relays.shutdown().await;
        for log in Log::ALL {
            let mut scan = Scan {
                log,
                topic: log.topic.to_owned(),
                copied: None,
                stable_end: history::END,
                next: Offset::ZERO,
            };
            let read = async |it: &mut Client| load.scan(it, &mut scan).await;
            client.until("readable", read).await?;
            load.history().log(log).stable = scan.next;
        }
        let compare = async |it: &mut Client| load.check_restored(it).await;
        client.until("restored", compare).await?;
        // A restore that has lost its point counts as behind until its topic is deleted.
        let delete = async |it: &mut Client| load.delete_copies(it).await;
        client.until("restored", delete).await?;
        let save = async |it: &mut Client| load.save_point(it).await;
        client.until("point", save).await?;
        for topic in TOPICS {
            let restore = async |it: &mut Client| load.restore_topic(it, topic).await;
            client.until("restored", restore).await?;
            client.until("restored", compare).await?;
        }
        let agree = async |it: &mut Client| lists::used_paths(it);
        client.until("lists", agree).await?;
        let is_clean = async |it: &mut Client| {
            load.delete_copies(it).await?;
            let (used, contents) = (lists::used_paths(it)?, it.cluster.bucket.contents());
            let garbage = contents.find_garbage(&used, it.cluster.true_time());
            garbage.map_or(Ok(()), |path| pending(format!("{path} remains")))
        };
        client.until("garbage", is_clean).await?;
        // A partition can lose entries from now on, with their nodes.
        self.watchers.shutdown().await;
        client.cluster.bucket.contents().expect_losses();
        Ok(())
    }
}

async fn create(client: &mut Client) -> Result<()> {
    let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    let node = client.any_node();
    let session = client.session(node)?;
    let retention = match client.cluster.mutant {
        Some(Mutant::CountsBothTiers) => RETENTION_BYTES / 2,
        _ => RETENTION_BYTES,
    };
    let (retention, tiered) = (retention.to_string(), ("remote.storage.enable", "true"));
    let settings = [
        [
            tiered,
            ("local.retention.bytes", "4096"),
            ("retention.ms", "-1"),
        ],
        [
            tiered,
            ("local.retention.ms", "3000"),
            ("retention.bytes", &retention),
        ],
        [
            ("cleanup.policy", "compact"),
            ("delete.retention.ms", "5000"),
            ("min.cleanable.dirty.ratio", "0.1"),
        ],
    ];
    for (name, settings) in TOPICS.into_iter().zip(settings) {
        let partitions = Log::ALL.iter().filter(|it| it.topic == name).count();
        let mut topic = new_topic(name, partitions as u32);
        let settings = settings.into_iter().chain([("segment.bytes", "4096")]);
        topic.settings = settings.map(owned).collect();
        if session.topics().describe_topic(name).is_err() {
            session.topics().create_topic(topic).await?;
        }
    }
    Ok(())
}

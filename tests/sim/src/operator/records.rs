//! Writes records, and remembers those that were acknowledged.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use quipu_broker::{
    BrokerError,
    api::{Acks, Fetch, Payload, Produce, Session},
};
use quipu_model::{
    Isolation, Offset, PartitionId,
    batch::{BatchBuilder, Compression, split_batches},
};
use quipu_storage::io::Clock;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::site::{Place, Site};
use crate::{brokers::node::node_at, invariants::violated, rng::Rng};

pub(super) const BUSY: &str = "busy";
/// Only the checks write to this topic, so nothing else wakes its groups.
pub(super) const IDLE: &str = "idle";
/// This topic has one replica.
pub(super) const SINGLE: &str = "single";

const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// A topic and one of its partitions.
pub(super) type Log = (&'static str, PartitionId);
/// The offsets of records, with their unique keys.
type Contents = BTreeSet<(Offset, String)>;

#[derive(Debug)]
pub(super) struct Records {
    site: Arc<Site>,
    pub(super) logs: Vec<Log>,
    /// Starts a burst of writes.
    pub(super) burst: Notify,
    acknowledged: Mutex<BTreeMap<Log, Contents>>,
    /// The offsets of all acknowledged records, also of the lost ones.
    used: Mutex<BTreeSet<(Log, Offset)>>,
}

impl Records {
    pub(super) fn new(site: Arc<Site>, logs: Vec<Log>) -> Self {
        Self {
            site,
            logs,
            burst: Notify::new(),
            acknowledged: Mutex::default(),
            used: Mutex::default(),
        }
    }

    /// Writes in bursts, between which the group quiesces.
    pub(super) async fn keep_busy(self: Arc<Self>, log: Log, mut rng: Rng) {
        loop {
            let _ = timeout(rng.millis(20_000..120_000), self.burst.notified()).await;
            for _ in 0..rng.within(1..8) {
                // A failed write promises nothing.
                let _ = self.write(log, 100).await;
                sleep(rng.millis(0..300)).await;
            }
        }
    }

    pub(super) async fn leader(&self, (topic, partition): Log) -> Result<Place, String> {
        let (_, partitions) = self
            .site
            .on_any(async |it: Session| it.topics().describe_topic(topic))
            .await?;
        let described = &partitions[partition.get() as usize];
        let leader = described
            .leader
            .as_ref()
            .and_then(|it| node_at(&it.address));
        leader.ok_or_else(|| format!("no leader: {described:?}"))
    }

    pub(super) async fn write(&self, log: Log, bytes: usize) -> Result<(), String> {
        self.write_at(self.leader(log).await?, log, bytes).await
    }

    pub(super) async fn write_at(&self, at: Place, log: Log, bytes: usize) -> Result<(), String> {
        let (site, key) = (&self.site, self.site.random().to_string());
        let mut batch = BatchBuilder::new(Compression::None);
        batch.append(
            site.clock.now(),
            Some(key.as_bytes()),
            Some(&vec![0; bytes]),
            &[],
        );
        let request = Produce {
            topic: log.0,
            partition: log.1,
            acks: Acks::All,
            timeout: Some(WRITE_TIMEOUT),
            payload: Payload::Built(batch.build().map_err(|it| it.to_string())?),
        };
        let append = async move |it: Session| {
            it.records()
                .charge_produce(0)
                .prepare(request)?
                .append()
                .await
        };
        let appended = site.on(at, append).await?;
        let offset = appended.base_offset.ok_or("no offset")?;
        if !self.used.lock().insert((log, offset)) {
            let detail = format!("{log:?} has given offset {offset} to a second record");
            site.invariants.note(violated("unique", detail));
        }
        self.acknowledged
            .lock()
            .entry(log)
            .or_default()
            .insert((offset, key));
        site.invariants.count_acknowledged(1);
        Ok(())
    }

    /// Allows the loss of the records that were acknowledged so far, from an offset on.
    pub(super) fn give_up(&self, log: Log, from: Offset) {
        self.acknowledged
            .lock()
            .entry(log)
            .or_default()
            .retain(|it| it.0 < from);
    }

    /// Allows new records to get the offsets of earlier ones.
    pub(super) fn allow_reuse(&self, log: Log) {
        self.used.lock().retain(|it| it.0 != log);
    }

    /// Returns the offsets of the acknowledged records that the leader lacks.
    pub(super) async fn missing(&self, log: Log) -> Result<Vec<Offset>, String> {
        let wanted = self.acknowledged.lock().entry(log).or_default().clone();
        let found = self
            .site
            .on(self.leader(log).await?, |it| read(it, log))
            .await?;
        Ok(wanted.difference(&found).map(|it| it.0).collect())
    }
}

async fn read(session: Session, (topic, partition): Log) -> Result<Contents, BrokerError> {
    let (mut found, mut offset) = (Contents::new(), Offset::ZERO);
    loop {
        let fetch = Fetch {
            waits_for_bucket: true,
            rack: "",
            topic,
            partition,
            offset,
            isolation: Isolation::ReadCommitted,
            max_bytes: Fetch::MAX_BYTES,
            min_bytes: 0,
            max_wait: Duration::ZERO,
        };
        let fetched = session.records().fetch(fetch).await?;
        for batch in split_batches(fetched.batches.clone()) {
            for record in batch?.records()? {
                let record = record?;
                let key = record.key.unwrap_or_default();
                found.insert((record.offset, String::from_utf8_lossy(&key).into_owned()));
            }
        }
        if fetched.next_offset == offset {
            return Ok(found);
        }
        offset = fetched.next_offset;
    }
}

//! The metrics of transactions.

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use quipu_coordinator::transaction::{MAX_TRANSACTION_TIMEOUT, TransactionState, TransactionView};
use quipu_model::{Decision, TimestampMs};

use crate::partitions::PartitionTable;

#[derive(Debug, Default)]
pub struct TransactionMetrics {
    open: Gauge,
    ending: Gauge,
    oldest_age: Gauge,
    hanging: Gauge,
    stable_lag: Gauge,
    committed: Counter,
    aborted: Counter,
}

impl TransactionMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for (name, help, gauge) in [
            (
                "transactions_open",
                "Transactions that this node coordinates and that have not ended in all partitions",
                &metrics.open,
            ),
            (
                "transactions_ending",
                "Open transactions that are decided and wait for their markers. If it stays high, a partition is unavailable",
                &metrics.ending,
            ),
            (
                "transaction_oldest_age_seconds",
                "Age of the oldest open transaction that this node coordinates",
                &metrics.oldest_age,
            ),
            (
                "transactions_hanging",
                "Open transactions in partitions led by this node whose last write is older than the longest transaction timeout. 0 is normal",
                &metrics.hanging,
            ),
            (
                "last_stable_offset_lag",
                "Largest distance from the last stable offset to the high watermark in a partition led by this node",
                &metrics.stable_lag,
            ),
        ] {
            registry.register(name, help, gauge.clone());
        }
        registry.register(
            "transactions_committed",
            "Transactions whose commit this node has completed",
            metrics.committed.clone(),
        );
        registry.register(
            "transactions_aborted",
            "Transactions whose abort this node has completed, including timeouts",
            metrics.aborted.clone(),
        );
        metrics
    }

    pub fn count(&self, decision: Decision) {
        match decision {
            Decision::Commit => self.committed.inc(),
            Decision::Abort => self.aborted.inc(),
        };
    }

    pub(super) fn set_open(&self, open: &[TransactionView], now: TimestampMs) {
        let ending = open
            .iter()
            .filter(|view| view.state != TransactionState::Ongoing);
        let oldest = open.iter().filter_map(|view| view.started_at).min();
        self.open.set(open.len() as i64);
        self.ending.set(ending.count() as i64);
        self.oldest_age
            .set(now.since(oldest.unwrap_or(now)).as_secs().cast_signed());
    }

    pub(super) fn set_partitions(&self, table: &PartitionTable, now: TimestampMs) {
        let (mut hanging, mut max_lag) = (0, 0);
        for running in table.snapshot().values().flat_map(|topic| topic.running()) {
            let partition = &running.partition;
            let high_watermark = *partition.high_watermark().borrow();
            let lag = partition
                .gaps()
                .count(partition.stable_offset(high_watermark), high_watermark);
            if lag > 0 && partition.is_leader() {
                max_lag = lag.max(max_lag);
                let open = partition.open_transactions().into_iter();
                hanging += open
                    .filter(|(_, entry)| now.since(entry.last_write) > MAX_TRANSACTION_TIMEOUT)
                    .count();
            }
        }
        self.hanging.set(hanging as i64);
        self.stable_lag.set(max_lag.cast_signed());
    }
}

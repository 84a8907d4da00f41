//! The figures that a node keeps about itself, its topics and its groups.
//!
//! A [`Sample`] contains the totals at one moment. The metrics are the current sample. A
//! [`NodeStatistics`] adds the rates since an earlier sample, and the [`History`] stores one such
//! report every ten seconds. The module `sampler` takes the samples.

mod exposition;
mod history;
mod lags;
mod machine;
mod offset_lookups;
mod report;
mod sample;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_model::TimestampMs;
use quipu_node::{ClientTraffic, Volumes};
use tokio::sync::{Notify, watch};

use crate::events::EventLog;

pub use self::{
    exposition::encode_metrics,
    history::{History, SAMPLE_INTERVAL_MS},
    lags::{GroupKind, GroupLag, LagKey, Lags, PartitionProgress},
    machine::MachineUsage,
    report::VERSION,
    sample::{PartitionSample, Sample, TopicSample},
};
pub use self::{
    history::{HistoryColumns, HistoryQuery, HistoryRange, Series},
    report::{
        ClientStatistics, GroupStatistics, NodeStatistics, NodeUsage, PartitionLag,
        PartitionStatistics, Selection, Throughput, TopicStatistics,
    },
};

/// The minimum age of the sample from which rates are computed.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(5);

/// The state that the sampler shares with requests.
#[derive(Debug)]
pub struct Statistics {
    pub started_at: TimestampMs,
    pub commit: Option<&'static str>,
    pub volumes: Volumes,
    pub events: EventLog,
    pub clients: ClientTraffic,
    pub history: Mutex<History>,
    pub offset_lookups: offset_lookups::OffsetLookups,
    /// The last measurement of the groups.
    pub lags: watch::Sender<Arc<Lags>>,
    /// Requests a measurement before the next sample is due.
    pub lags_wanted: Notify,
    /// The last two samples, the newer one first.
    samples: Mutex<[Option<Arc<Sample>>; 2]>,
}

impl Statistics {
    pub fn new(
        volumes: Volumes,
        events: EventLog,
        commit: Option<&'static str>,
        now: TimestampMs,
    ) -> Self {
        Self {
            started_at: now,
            commit,
            volumes,
            events,
            clients: ClientTraffic::default(),
            history: Mutex::new(History::new(now)),
            lags: watch::Sender::default(),
            offset_lookups: offset_lookups::OffsetLookups::default(),
            lags_wanted: Notify::new(),
            samples: Mutex::default(),
        }
    }

    pub fn push(&self, sample: Arc<Sample>) {
        let mut samples = self.samples.lock();
        *samples = [Some(sample), samples[0].take()];
    }

    /// Reports a current sample with the rates of the last 5 to 15 seconds.
    pub fn report(&self, sample: &Sample, selection: Selection<'_>) -> NodeStatistics {
        let [newer, older] = self.samples.lock().clone();
        let is_old_enough = |it: &Arc<Sample>| sample.at - it.at >= MIN_RATE_WINDOW;
        let earlier = newer.clone().filter(is_old_enough).or(older).or(newer);
        NodeStatistics::new(sample, earlier.as_deref().unwrap_or(sample), selection)
    }
}

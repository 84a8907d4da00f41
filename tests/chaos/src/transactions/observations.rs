//! The data that the copiers and the live reader record.

use std::{collections::HashMap, sync::Arc};

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use super::{
    OUTPUT_PARTITIONS,
    history::{History, Output},
};
use crate::load::Shared;

#[derive(Debug)]
pub(super) struct Observations {
    pub(super) history: Mutex<History>,
    pub(super) load: Arc<Shared>,
    /// The newest timestamp that the live reader has received from each output partition.
    newest_ms: Mutex<[i64; OUTPUT_PARTITIONS as usize]>,
    /// The offset after the newest input whose copy it has received, by group and input partition.
    copied: Mutex<HashMap<(String, u32), u64>>,
}

impl Observations {
    pub(super) fn new(load: Arc<Shared>) -> Self {
        Self {
            history: Mutex::default(),
            load,
            newest_ms: Mutex::default(),
            copied: Mutex::default(),
        }
    }

    /// Records what the live reader has received.
    pub(super) fn receive(&self, output: Output, timestamp_ms: i64) {
        let newest = &mut self.newest_ms.lock()[output.position.0 as usize];
        *newest = timestamp_ms.max(*newest);
        let (partition, offset) = output.input;
        let mut copied = self.copied.lock();
        let end = copied.entry((output.group.clone(), partition)).or_default();
        *end = (offset + 1).max(*end);
        self.history.lock().live.push(output);
    }

    /// Returns an error unless each output partition has delivered a newer record.
    pub(super) fn require_newer(&self, time_ms: i64) -> Result<()> {
        for (partition, newest) in self.newest_ms.lock().iter().enumerate() {
            ensure!(
                *newest > time_ms,
                "the live reader does not advance in partition {partition}"
            );
        }
        Ok(())
    }

    /// Returns an error unless a group has reached these offsets of the input partitions.
    pub(super) fn require_copied(&self, group: &str, ends: &[u64]) -> Result<()> {
        let copied = self.copied.lock();
        for (partition, end) in (0..).zip(ends) {
            let reached = copied.get(&(group.to_owned(), partition)).unwrap_or(&0);
            ensure!(
                reached >= end,
                "group {group} has copied {reached} of {end} records of partition {partition}"
            );
        }
        Ok(())
    }
}

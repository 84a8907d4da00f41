//! Applies `--where`, and shows the progress of the search.

use std::{
    io::{IsTerminal, stderr},
    time::Duration,
};

use anyhow::Result;
use quipu_client::{Client, ConsumerBatch};
use quipu_decode::Filter;
use quipu_resolver::ValueDecoder;
use tokio::time::Instant;

use crate::{
    cluster_registry::cluster_registry,
    decode::{Decode, DecodeArgs},
};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Selects records by their decoded content, and leaves them as they are stored.
#[derive(Debug)]
pub struct Selector {
    filter: Filter,
    /// `None` with `--decode raw`.
    decoder: Option<ValueDecoder>,
    has_warned: bool,
    searched: u64,
    found: u64,
    /// `None` if nobody watches.
    next_progress: Option<Instant>,
    shows_progress: bool,
}

impl Selector {
    pub(super) fn new(
        conditions: &[String],
        client: &Client,
        decode: &DecodeArgs,
        follows: bool,
    ) -> Result<Self> {
        let mut filter = Filter::default();
        conditions.iter().try_for_each(|it| filter.add(it))?;
        let decoder = match filter.is_empty() || decode.decode == Decode::Raw {
            true => None,
            false => Some(
                decode
                    .schema_decoder(true)?
                    .unwrap_or_else(|| cluster_registry(client).into()),
            ),
        };
        let is_watched = !follows && stderr().is_terminal();
        Ok(Self {
            filter,
            decoder,
            has_warned: false,
            searched: 0,
            found: 0,
            next_progress: is_watched.then(|| Instant::now() + PROGRESS_INTERVAL),
            shows_progress: false,
        })
    }

    pub fn has_conditions(&self) -> bool {
        !self.filter.is_empty()
    }

    /// Returns the stored key of all records that can match, if a condition names it.
    pub fn stored_key(&self) -> Option<&str> {
        self.filter.stored_key()
    }

    /// Removes the records that do not match.
    pub async fn select(&mut self, batch: &mut ConsumerBatch) -> Result<()> {
        if self.filter.is_empty() {
            return Ok(());
        }
        self.searched += batch.records.len() as u64;
        for record in std::mem::take(&mut batch.records) {
            let mut decoded = record.clone();
            if let Some(decoder) = &mut self.decoder
                && let Some(error) = decoder.convert(&mut decoded).await?
                && !std::mem::replace(&mut self.has_warned, true)
            {
                self.clear_progress();
                let (offset, partition) = (record.offset, batch.partition);
                eprintln!(
                    "warning: offset {offset} of partition {partition}: {}; --where finds no fields in such values",
                    error.to_string().escape_debug()
                );
            }
            if self.filter.matches(&decoded) {
                batch.records.push(record);
            }
        }
        self.found += batch.records.len() as u64;
        if !batch.records.is_empty() {
            self.clear_progress();
        } else if let Some(next) = self
            .next_progress
            .as_mut()
            .filter(|it| **it <= Instant::now())
        {
            (*next, self.shows_progress) = (Instant::now() + PROGRESS_INTERVAL, true);
            eprint!(
                "\rsearched {} records, found {}\x1b[K",
                self.searched, self.found
            );
        }
        Ok(())
    }

    /// Makes room for other output.
    pub fn clear_progress(&mut self) {
        if std::mem::take(&mut self.shows_progress) {
            eprint!("\r\x1b[K");
        }
    }
}

impl Drop for Selector {
    fn drop(&mut self) {
        self.clear_progress();
    }
}

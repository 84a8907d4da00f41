//! Begins a new file with each day, so that a query for one day skips the others.

use anyhow::Result;
use arrow_array::{RecordBatch, cast::AsArray, types::TimestampMillisecondType};

use super::{data_file::DataFileWriter, loaded::Location, manifests::DataFile};
use crate::rows::RowWriter;

pub(super) const DAY_MS: i64 = 24 * 60 * 60 * 1000;
/// A file ends only after this many rows that are roughly in the order of their days. Times without
/// an order would otherwise give a file for each row.
const MIN_RUN: usize = 32;
/// A day has not ended if one of this many next rows has it.
const LOOKAHEAD: usize = 16;
/// The entries of a commit's files are in memory.
const MAX_FILES: usize = 256;

/// The files of one job.
pub(super) struct DayFiles<'a> {
    location: &'a Location,
    writer: DataFileWriter,
    stored: Vec<DataFile>,
    /// The day of the last row.
    day: i64,
    /// The number of the file's last rows that are roughly in order.
    run: usize,
}

impl<'a> DayFiles<'a> {
    pub(super) fn new(writer: DataFileWriter, location: &'a Location) -> Self {
        Self {
            location,
            writer,
            stored: Vec::new(),
            day: 0,
            run: 0,
        }
    }

    pub(super) async fn store(mut self) -> Result<Vec<DataFile>> {
        self.stored.extend(self.writer.store().await?);
        Ok(self.stored)
    }

    /// Returns the positions of the rows that begin a file.
    fn cuts(&mut self, times: &[i64]) -> Vec<usize> {
        let mut cuts = Vec::new();
        for (at, time) in times.iter().enumerate() {
            let day = time.div_euclid(DAY_MS);
            if day != self.day {
                let mut next = times[at..].iter().take(LOOKAHEAD);
                let has_ended = next.all(|it| it.div_euclid(DAY_MS) != self.day);
                if has_ended && self.run >= MIN_RUN {
                    cuts.push(at);
                    self.run = 0;
                } else if has_ended && day < self.day - 1 {
                    self.run = 0;
                }
                self.day = day;
            }
            self.run += 1;
        }
        cuts
    }
}

impl RowWriter for DayFiles<'_> {
    async fn write(&mut self, batch: &RecordBatch) -> Result<()> {
        let times = batch["_timestamp"].as_primitive::<TimestampMillisecondType>();
        let mut start = 0;
        for cut in self.cuts(times.values()) {
            self.writer.write(&batch.slice(start, cut - start)).await?;
            let next = DataFileWriter::new(self.writer.columns(), self.location)?;
            self.stored
                .extend(std::mem::replace(&mut self.writer, next).store().await?);
            start = cut;
        }
        self.writer
            .write(&batch.slice(start, batch.num_rows() - start))
            .await
    }

    /// All files count, so that a job ends in time for a commit.
    fn size(&self) -> usize {
        let stored: i64 = self.stored.iter().map(|it| it.bytes).sum();
        match self.stored.len() < MAX_FILES {
            true => stored as usize + self.writer.size(),
            false => usize::MAX,
        }
    }
}

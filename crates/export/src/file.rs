//! The Parquet files of an export: their names, their metadata and their encoding.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use arrow_array::RecordBatch;
use arrow_schema::{Fields, Schema};
use bytes::Bytes;
use parquet::{
    arrow::{ArrowWriter, arrow_reader::ParquetRecordBatchReaderBuilder},
    basic::{Compression, ZstdLevel},
    errors::ParquetError,
    file::{
        metadata::{KeyValue, ParquetMetaData, ParquetMetaDataReader},
        properties::WriterProperties,
    },
};
use quipu_client::Offset;

use crate::{rows::RowWriter, store::Store};

const END_KEY: &str = "quipu.end_offset";
const OPEN_KEY: &str = "quipu.open";
/// The size of the first read from the end of a file. It contains most footers.
const FOOTER_BYTES: usize = 64 << 10;
const ROW_GROUP_BYTES: usize = 64 << 20;
/// Rows that compress very well close a file too, because each addition decodes them again.
const MAX_OPEN_DECODED_BYTES: usize = 512 << 20;
/// Rows can have megabytes each.
pub(crate) const REOPEN_BATCH_ROWS: usize = 32;
const NAME_DIGITS: usize = 20;

/// PyArrow would skip a directory that is called `_partition=…`.
fn directory(partition: u32) -> String {
    format!("partition={partition}")
}

pub(crate) fn path(partition: u32, start: Offset) -> String {
    let start = start.get();
    format!("{}/{start:0NAME_DIGITS$}.parquet", directory(partition))
}

/// Returns the first offset of the last file, among the files that start at `from` or later.
pub(crate) async fn last(store: &Store, partition: u32, from: Offset) -> Result<Option<Offset>> {
    let first = format!("{:0NAME_DIGITS$}", from.get());
    let names = store.list(&directory(partition), &first).await?;
    let starts = names.iter().filter_map(|name| parse_name(name));
    Ok(starts.filter(|start| *start >= from).max())
}

/// Returns the first offset of a file, or `None` if the name is not the name of an exported file.
fn parse_name(name: &str) -> Option<Offset> {
    let digits = name.strip_suffix(".parquet")?;
    let start = quipu_model::units::parse_digits(digits).filter(|_| digits.len() == NAME_DIGITS);
    start.map(Offset::new)
}

/// The metadata that links a file to its successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Footer {
    /// The offset after the range that the file covers. The last row can have a smaller offset,
    /// because transactions and compaction leave gaps.
    pub(crate) end: Offset,
    /// Whether the next records belong in this file. A closed file never changes.
    pub(crate) is_open: bool,
}

impl Footer {
    /// Returns `None` if the file does not exist.
    pub(crate) async fn read(store: &Store, partition: u32, start: Offset) -> Result<Option<Self>> {
        let path = path(partition, start);
        let mut length = FOOTER_BYTES;
        let metadata = loop {
            let Some(bytes) = store.read_end(&path, length).await? else {
                return Ok(None);
            };
            let mut reader = ParquetMetaDataReader::new();
            match reader.try_parse_sized(&bytes, u64::MAX) {
                Err(ParquetError::NeedMoreData(needed)) if needed > length => length = needed,
                parsed => break parsed.and_then(|()| reader.finish()),
            }
        };
        let footer = metadata.map_err(Into::into);
        let footer = footer.and_then(|metadata| Self::parse(&metadata, start));
        footer.map(Some).with_context(|| invalid(store, &path))
    }

    fn parse(metadata: &ParquetMetaData, start: Offset) -> Result<Self> {
        let value = |key| {
            let mut pairs = metadata.file_metadata().key_value_metadata()?.iter();
            pairs.find(|pair| pair.key == key)?.value.as_deref()
        };
        let end = value(END_KEY).and_then(|end| end.parse().ok());
        let end = Offset::new(end.with_context(|| format!("the metadata has no {END_KEY}"))?);
        ensure!(end > start, "{END_KEY} is not after the offset in the name");
        let is_open = value(OPEN_KEY) == Some("true");
        Ok(Self { end, is_open })
    }
}

pub(crate) fn invalid(store: &Store, path: &str) -> String {
    format!(
        "{store}/{path} is corrupt or was not written by this export (stop all exporters and move it elsewhere, to export those of its records again that the topic still has)"
    )
}

/// A file that is being built in memory.
pub(crate) struct FileWriter {
    writer: ArrowWriter<Vec<u8>>,
    pub(crate) columns: Fields,
    decoded_bytes: usize,
}

impl FileWriter {
    pub(crate) fn new(columns: Fields) -> Result<Self> {
        Self::with_row_groups(columns, ROW_GROUP_BYTES)
    }

    pub(crate) fn with_row_groups(columns: Fields, row_group_bytes: usize) -> Result<Self> {
        let properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(ZstdLevel::default()))
            .set_max_row_group_bytes(Some(row_group_bytes))
            .set_column_dictionary_enabled("_offset".into(), false)
            .build();
        let schema = Arc::new(Schema::new(columns.clone()));
        let writer = ArrowWriter::try_new(Vec::new(), schema, Some(properties))?;
        Ok(Self {
            writer,
            columns,
            decoded_bytes: 0,
        })
    }

    /// Starts with the columns and the rows of an existing file. The rows are encoded again, so
    /// that many small additions form one row group.
    pub(crate) fn reopen(file: Bytes, start: Offset) -> Result<(Self, Footer)> {
        let reader = ParquetRecordBatchReaderBuilder::try_new(file)?;
        let footer = Footer::parse(reader.metadata(), start)?;
        let mut writer = Self::new(reader.schema().fields().clone())?;
        for batch in reader.with_batch_size(REOPEN_BATCH_ROWS).build()? {
            writer.add(&batch?)?;
        }
        Ok((writer, footer))
    }

    pub(crate) fn add(&mut self, batch: &RecordBatch) -> Result<()> {
        self.decoded_bytes += batch.get_array_memory_size();
        Ok(self.writer.write(batch)?)
    }

    /// Takes the next bytes of the file. They grow with each complete row group.
    pub(crate) fn take_written(&mut self) -> Vec<u8> {
        std::mem::take(self.writer.inner_mut())
    }

    /// Completes a file that has no place in a chain. Returns the bytes that are not taken yet.
    pub(crate) fn close(self) -> Result<Vec<u8>> {
        Ok(self.writer.into_inner()?)
    }

    /// Completes a file that ends at `end`. It is open if its rows take less than `open_below`
    /// bytes.
    pub(crate) fn finish(mut self, end: Offset, open_below: usize) -> Result<(Bytes, Footer)> {
        self.writer.flush()?;
        let is_open =
            self.writer.bytes_written() < open_below && self.decoded_bytes < MAX_OPEN_DECODED_BYTES;
        for (key, value) in [(END_KEY, end.to_string()), (OPEN_KEY, is_open.to_string())] {
            let pair = KeyValue::new(key.to_owned(), value);
            self.writer.append_key_value_metadata(pair);
        }
        Ok((self.close()?.into(), Footer { end, is_open }))
    }
}

impl RowWriter for FileWriter {
    async fn write(&mut self, batch: &RecordBatch) -> Result<()> {
        self.add(batch)
    }

    /// The pages that are not yet compressed count in full.
    fn size(&self) -> usize {
        self.writer.bytes_written() + self.writer.in_progress_size()
    }
}

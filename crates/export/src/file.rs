//! The Parquet files of an export: their names, their metadata and their encoding.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use arrow_array::{RecordBatch, StructArray, cast::AsArray};
use arrow_schema::{DataType, Fields, Schema};
use bytes::Bytes;
use parquet::{
    arrow::{ArrowWriter, arrow_reader::ParquetRecordBatchReaderBuilder},
    basic::{Compression, ZstdLevel},
    file::{
        metadata::{KeyValue, ParquetMetaData},
        properties::{WriterProperties, WriterPropertiesBuilder},
    },
};
use quipu_client::Offset;
use quipu_columnar::{Notation, convert};

use crate::{rows::RowWriter, store::Store};

const END_KEY: &str = "quipu.end_offset";
const OPEN_KEY: &str = "quipu.open";
const ROW_GROUP_BYTES: usize = 64 << 20;
/// Rows that compress very well close a file too, because each addition decodes them again.
const MAX_OPEN_DECODED_BYTES: usize = 512 << 20;
/// Rows can have megabytes each.
pub(crate) const REOPEN_BATCH_ROWS: usize = 32;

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
    pub(crate) fn parse(metadata: &ParquetMetaData, start: Offset) -> Result<Self> {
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

pub(crate) fn convert_rows(
    rows: RecordBatch,
    columns: &Fields,
    notation: &Notation,
) -> Result<RecordBatch> {
    let (rows, wanted) = (
        Arc::new(StructArray::from(rows)),
        DataType::Struct(columns.clone()),
    );
    Ok(convert(&(rows as _), &wanted, notation)?.as_struct().into())
}

/// A file that is being built in memory.
pub(crate) struct FileWriter {
    writer: ArrowWriter<Vec<u8>>,
    pub(crate) columns: Fields,
    decoded_bytes: usize,
}

impl FileWriter {
    pub(crate) fn new(columns: Fields) -> Result<Self> {
        Self::with(
            columns,
            WriterProperties::builder().set_max_row_group_bytes(Some(ROW_GROUP_BYTES)),
        )
    }

    pub(crate) fn with(columns: Fields, properties: WriterPropertiesBuilder) -> Result<Self> {
        let properties = properties
            .set_compression(Compression::ZSTD(ZstdLevel::default()))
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

    /// Returns a file with the same rows in wider columns. It is closed.
    pub(crate) fn widen(
        file: Bytes,
        start: Offset,
        columns: Fields,
        notation: &Notation,
    ) -> Result<Bytes> {
        let reader = ParquetRecordBatchReaderBuilder::try_new(file)?;
        let (footer, mut writer) = (
            Footer::parse(reader.metadata(), start)?,
            Self::new(columns)?,
        );
        for batch in reader.with_batch_size(REOPEN_BATCH_ROWS).build()? {
            writer.add(&convert_rows(batch?, &writer.columns, notation)?)?;
        }
        Ok(writer.finish(footer.end, 0)?.0)
    }

    pub(crate) fn add(&mut self, batch: &RecordBatch) -> Result<()> {
        self.decoded_bytes += batch.get_array_memory_size();
        Ok(self.writer.write(batch)?)
    }

    /// Takes the next bytes of the file. They grow with each complete row group.
    pub(crate) fn take_written(&mut self) -> Vec<u8> {
        std::mem::take(self.writer.inner_mut())
    }

    /// Completes a file that has no place in a chain. Its last bytes remain to be taken.
    pub(crate) fn close(&mut self) -> Result<ParquetMetaData> {
        Ok(self.writer.finish()?)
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
        Ok((self.writer.into_inner()?.into(), Footer { end, is_open }))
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

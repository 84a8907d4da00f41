//! Reads the Parquet files that an export has, in a directory or in a table.

use anyhow::{Context, Result};
use arrow_array::{
    cast::AsArray,
    types::{Int32Type, Int64Type, TimestampMicrosecondType, TimestampMillisecondType},
};
use arrow_schema::Fields;
use bytes::Bytes;
use parquet::{
    arrow::{
        ProjectionMask,
        arrow_reader::{
            ArrowReaderOptions, ParquetRecordBatchReader, ParquetRecordBatchReaderBuilder,
        },
    },
    errors::ParquetError,
    file::metadata::{ParquetMetaData, ParquetMetaDataReader},
};
use quipu_client::{Offset, TimestampMs};
use quipu_columnar::{Change, Notation, Unfit, convert};

use crate::{file::REOPEN_BATCH_ROWS, store::Store};

/// The name of `_partition` in a table, because Iceberg reserves that one.
pub(crate) const PARTITION: &str = "_topic_partition";
/// The size of the first read from the end of a file. It contains most footers.
const FOOTER_BYTES: usize = 64 << 10;

#[derive(Clone, Debug)]
pub(crate) struct StoredFile {
    pub(crate) store: Store,
    pub(crate) path: String,
}

/// What identifies the record of a row.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) partition: u32,
    pub(crate) position: Offset,
    pub(crate) time: TimestampMs,
    pub(crate) key: Option<Vec<u8>>,
}

/// Reads the columns that `wants` selects by their names. The types do not depend on the writer.
pub(crate) fn batches(
    file: Bytes,
    wants: impl Fn(&str) -> bool,
) -> Result<ParquetRecordBatchReader> {
    let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
    let reader = ParquetRecordBatchReaderBuilder::try_new_with_options(file, options)?;
    let fields = reader.schema().fields().iter().enumerate();
    let wanted = fields.filter(|it| wants(it.1.name())).map(|it| it.0);
    let mask = ProjectionMask::roots(reader.parquet_schema(), wanted);
    Ok(reader
        .with_projection(mask)
        .with_batch_size(REOPEN_BATCH_ROWS)
        .build()?)
}

impl StoredFile {
    pub(crate) fn unreadable(&self) -> String {
        format!("cannot read {}/{}", self.store, self.path)
    }

    pub(crate) async fn bytes(&self) -> Result<Bytes> {
        let found = self.store.read(&self.path).await?;
        Ok(found
            .with_context(|| format!("{}/{} is missing: restore it", self.store, self.path))?
            .bytes)
    }

    /// Returns `None` if the file does not exist, and an inner error if it is corrupt.
    pub(crate) async fn footer(&self) -> Result<Option<Result<ParquetMetaData, ParquetError>>> {
        let mut length = FOOTER_BYTES;
        loop {
            let Some(bytes) = self.store.read_end(&self.path, length).await? else {
                return Ok(None);
            };
            let mut reader = ParquetMetaDataReader::new();
            match reader.try_parse_sized(&bytes, u64::MAX) {
                Err(ParquetError::NeedMoreData(needed)) if needed > length => length = needed,
                parsed => return Ok(Some(parsed.and_then(|()| reader.finish()))),
            }
        }
    }

    /// Returns a changed column with a value that its type in `columns` does not hold.
    pub(crate) async fn find_unfit(
        &self,
        columns: &Fields,
        changes: &[&Change],
        notation: &Notation,
    ) -> Result<Option<Unfit>> {
        let is_changed = |name: &str| changes.iter().any(|it| it.column.starts_with(name));
        let wanted = columns.iter().filter(|it| is_changed(it.name())).cloned();
        let wanted = arrow_schema::DataType::Struct(wanted.collect());
        for batch in batches(self.bytes().await?, is_changed).with_context(|| self.unreadable())? {
            let rows = arrow_array::StructArray::from(batch.with_context(|| self.unreadable())?);
            if let Err(unfit) = convert(&(std::sync::Arc::new(rows) as _), &wanted, notation) {
                return Ok(Some(unfit));
            }
        }
        Ok(None)
    }

    /// Returns the rows that an exporter has written.
    pub(crate) async fn rows(&self) -> Result<Vec<Row>> {
        let names = ["_partition", PARTITION, "_offset", "_timestamp", "_key"];
        let mut rows = Vec::new();
        for batch in batches(self.bytes().await?, |it| names.contains(&it))
            .with_context(|| self.unreadable())?
        {
            let batch = batch.with_context(|| self.unreadable())?;
            let column = |name| batch.column_by_name(name).map(|it| &**it);
            let row = |at: usize| {
                let valid = |name| column(name).filter(|it| it.is_valid(at));
                let partitions = valid("_partition").or(valid(PARTITION))?;
                let narrow = partitions
                    .as_primitive_opt::<Int32Type>()
                    .map(|it| it.value(at).into());
                let partition: i64 = narrow
                    .or_else(|| Some(partitions.as_primitive_opt::<Int64Type>()?.value(at)))?;
                let position = valid("_offset")?.as_primitive_opt::<Int64Type>()?.value(at);
                let time = valid("_timestamp").and_then(|times| {
                    let millis = times
                        .as_primitive_opt::<TimestampMillisecondType>()
                        .map(|it| it.value(at));
                    millis.or_else(|| {
                        Some(
                            times
                                .as_primitive_opt::<TimestampMicrosecondType>()?
                                .value(at)
                                / 1000,
                        )
                    })
                });
                Some(Row {
                    partition: partition.try_into().ok()?,
                    position: Offset::new(position.try_into().ok()?),
                    time: time.map_or(TimestampMs::NONE, TimestampMs::new),
                    key: valid("_key")
                        .and_then(|it| Some(it.as_binary_opt::<i32>()?.value(at).to_vec())),
                })
            };
            rows.extend((0..batch.num_rows()).filter_map(row));
        }
        Ok(rows)
    }
}

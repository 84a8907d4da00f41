//! Builds a Parquet file of a table, with the bounds by which readers skip it.

use anyhow::{Context, Result};
use arrow_array::{
    Array, RecordBatch,
    cast::AsArray,
    types::{Int32Type, Int64Type, TimestampMicrosecondType},
};
use arrow_schema::{DataType, Fields};
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;

use super::{
    columns::{PARTITION, conform},
    loaded::Location,
    manifests::{ColumnBounds, DataFile},
    names,
};
use crate::{file::FileWriter, rows::RowWriter, store::upload::Upload};

const BOUNDED_COLUMNS: [&str; 3] = [PARTITION, "_offset", "_timestamp"];
/// A job holds one row group in memory, and stores it before it begins the next one.
const ROW_GROUP_BYTES: usize = 16 << 20;

pub(super) struct DataFileWriter {
    writer: FileWriter,
    upload: Upload,
    url: String,
    stored_bytes: usize,
    rows: i64,
    /// Each with the position of its column.
    bounds: Vec<(usize, ColumnBounds)>,
}

impl DataFileWriter {
    pub(super) fn new(fields: &Fields, location: &Location, schema_id: i32) -> Result<Self> {
        let path = names::data_file(schema_id);
        let bounds = BOUNDED_COLUMNS.iter().map(|name| {
            let (at, field) = fields.find(name)?;
            let bounds = ColumnBounds {
                id: field
                    .metadata()
                    .get(PARQUET_FIELD_ID_META_KEY)?
                    .parse()
                    .ok()?,
                bytes: field.data_type().primitive_width()?,
                nulls: 0,
                range: None,
            };
            Some((at, bounds))
        });
        Ok(Self {
            writer: FileWriter::with_row_groups(fields.clone(), ROW_GROUP_BYTES)?,
            url: location.url_of(&path),
            upload: Upload::new(location.store.clone(), path),
            stored_bytes: 0,
            rows: 0,
            bounds: bounds
                .collect::<Option<_>>()
                .context("a file lacks the columns of an export")?,
        })
    }

    pub(super) fn columns(&self) -> &Fields {
        &self.writer.columns
    }

    /// Stores the file, unless it has no rows.
    pub(super) async fn store(mut self) -> Result<Option<DataFile>> {
        if self.rows == 0 {
            return Ok(None);
        }
        let bytes = self.writer.close()?;
        let length = (self.stored_bytes + bytes.len()) as i64;
        self.upload.write(bytes).await?;
        self.upload.finish().await?;
        let bounds: Vec<_> = self.bounds.into_iter().map(|it| it.1).collect();
        Ok(Some(DataFile::new(self.url, self.rows, length, &bounds)))
    }
}

impl RowWriter for DataFileWriter {
    async fn write(&mut self, batch: &RecordBatch) -> Result<()> {
        let batch = conform(batch, &self.writer.columns)?;
        self.rows += batch.num_rows() as i64;
        for (at, bounds) in &mut self.bounds {
            let column = batch.column(*at);
            bounds.nulls += column.null_count() as i64;
            let widen = |number: i64| {
                let (low, high) = bounds.range.unwrap_or((number, number));
                bounds.range = Some((low.min(number), high.max(number)));
            };
            match column.data_type() {
                DataType::Int32 => column
                    .as_primitive::<Int32Type>()
                    .iter()
                    .flatten()
                    .map(i64::from)
                    .for_each(widen),
                DataType::Int64 => column
                    .as_primitive::<Int64Type>()
                    .iter()
                    .flatten()
                    .for_each(widen),
                _ => column
                    .as_primitive::<TimestampMicrosecondType>()
                    .iter()
                    .flatten()
                    .for_each(widen),
            }
        }
        self.writer.add(&batch)?;
        let written = self.writer.take_written();
        self.stored_bytes += written.len();
        self.upload.write(written).await
    }

    fn size(&self) -> usize {
        self.writer.size()
    }
}

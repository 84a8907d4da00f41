//! Builds a Parquet file of a table, with the bounds by which readers skip it.

use anyhow::Result;
use arrow_array::RecordBatch;
use arrow_schema::Fields;
use parquet::file::properties::WriterProperties;

use super::{columns::conform, loaded::Location, manifests::DataFile, names, statistics};
use crate::{file::FileWriter, rows::RowWriter, store::upload::Upload};

/// A job holds one row group in memory, and stores it before it begins the next one.
const ROW_GROUP_BYTES: usize = 16 << 20;
/// Each query reads the bounds of all files. Iceberg's libraries cut texts to this length too.
const BOUND_BYTES: usize = 16;

pub(super) struct DataFileWriter {
    writer: FileWriter,
    upload: Upload,
    url: String,
    stored_bytes: usize,
    rows: i64,
}

impl DataFileWriter {
    pub(super) fn new(fields: &Fields, location: &Location) -> Result<Self> {
        let path = names::data_file(names::layout(fields));
        let properties = WriterProperties::builder()
            .set_max_row_group_bytes(Some(ROW_GROUP_BYTES))
            .set_statistics_truncate_length(Some(BOUND_BYTES));
        Ok(Self {
            writer: FileWriter::with(fields.clone(), properties)?,
            url: location.url_of(&path),
            upload: Upload::new(location.store.clone(), path),
            stored_bytes: 0,
            rows: 0,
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
        let columns = statistics::of_file(&self.writer.close()?);
        self.pass_on().await?;
        self.upload.finish().await?;
        Ok(Some(DataFile::new(
            self.url,
            self.rows,
            self.stored_bytes as i64,
            &columns,
        )))
    }

    async fn pass_on(&mut self) -> Result<()> {
        let written = self.writer.take_written();
        self.stored_bytes += written.len();
        self.upload.write(written).await
    }
}

impl RowWriter for DataFileWriter {
    async fn write(&mut self, batch: &RecordBatch) -> Result<()> {
        self.rows += batch.num_rows() as i64;
        self.writer.add(&conform(batch, &self.writer.columns)?)?;
        self.pass_on().await
    }

    fn size(&self) -> usize {
        self.writer.size()
    }
}

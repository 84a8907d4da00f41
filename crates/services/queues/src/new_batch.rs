//! Builds batches from decoded records.

use quipu_metadata::BrokerError;
use quipu_model::{
    RecordBatch,
    batch::{BatchBuilder, Compression, Record},
};

/// Builds a batch. The offsets of the records are ignored.
pub fn build_batch<'a>(
    records: impl IntoIterator<Item = &'a Record>,
) -> Result<RecordBatch, BrokerError> {
    let mut builder = BatchBuilder::new(Compression::None);
    for record in records {
        let headers: Vec<_> = record
            .headers
            .iter()
            .map(|it| (it.key_str(), it.value.as_deref()))
            .collect();
        builder.append(
            record.timestamp,
            record.key.as_deref(),
            record.value.as_deref(),
            &headers,
        );
    }
    Ok(builder.build()?)
}

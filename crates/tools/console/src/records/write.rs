//! Writes records.

use quipu_client::{Record, RecordMetadata};
use quipu_notation::record_json::ParsedRecord;

use crate::{
    error::{Error, Result},
    visit::Visit,
};

/// Returns after all records are acknowledged. After an error, some of them may be stored.
pub(crate) async fn produce(
    visit: &Visit,
    topic: &str,
    records: &[ParsedRecord],
) -> Result<Vec<RecordMetadata>> {
    let producer = visit.connection.producer().await?;
    let failed = |error: quipu_client::Error| match records.len() {
        1 => Error::from(error),
        _ => Error::from(error).indefinite(),
    };
    let mut deliveries = Vec::new();
    for parsed in records {
        let headers = parsed.headers.iter();
        let headers: Vec<_> = headers
            .map(|(key, value)| (&**key, value.as_deref()))
            .collect();
        let mut record = Record::new(topic).headers(&headers);
        if let Some(key) = &parsed.key {
            record = record.key(key);
        }
        if let Some(value) = &parsed.value {
            record = record.value(value);
        }
        if let Some(partition) = parsed.partition {
            record = record.partition(partition);
        }
        if let Some(timestamp) = parsed.timestamp {
            record = record.timestamp(timestamp);
        }
        match producer.enqueue(record).await {
            Ok(delivery) => deliveries.push(delivery),
            Err(error) if deliveries.is_empty() => return Err(error.into()),
            Err(error) => return Err(failed(error)),
        }
    }
    let mut stored = Vec::new();
    for delivery in deliveries {
        stored.push(delivery.await.map_err(failed)?);
    }
    Ok(stored)
}

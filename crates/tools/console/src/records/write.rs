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
        let headers = parsed.borrow_headers();
        let record = borrow_record(topic, parsed, &headers);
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

type Header<'a> = (&'a str, Option<&'a [u8]>);

pub(crate) fn borrow_record<'a>(
    topic: &'a str,
    parsed: &'a ParsedRecord,
    headers: &'a [Header<'a>],
) -> Record<'a> {
    let record = parsed.fill(Record::new(topic).headers(headers));
    match parsed.partition {
        Some(partition) => record.partition(partition),
        None => record,
    }
}

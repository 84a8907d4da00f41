//! Encodes metadata records in record batches. The value of each record is a protobuf message.

use prost::Message;
use quipu_model::{
    Offset, RecordBatch, TimestampMs,
    acl::Principal,
    batch::{BatchBuilder, BatchError, Compression},
};
use quipu_proto::internal::v1::{MetadataRecord, metadata_record::Record};

use crate::group_configs::is_secret_setting;

/// The header that names the [`Author`] of a record.
const PRINCIPAL_HEADER: &str = "principal";

/// The client that requests a change. `None` if the cluster makes the change by itself.
pub type Author<'a> = Option<&'a Principal>;

/// A record of the metadata log.
pub(crate) struct StoredRecord {
    pub offset: Offset,
    pub timestamp: TimestampMs,
    /// Empty if the record has no [`Author`].
    pub principal: String,
    pub message: MetadataRecord,
}

/// The reason why a metadata record cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("its batch is unreadable: {0}")]
    Batch(#[from] BatchError),
    #[error("the record at offset {offset} has no value")]
    NoValue { offset: Offset },
    #[error("the record at offset {offset} is unreadable: {error}")]
    Message {
        offset: Offset,
        error: prost::DecodeError,
    },
}

/// Encodes `records` as one batch, so that they are stored atomically.
pub(crate) fn to_batch(
    records: Vec<(Record, Option<Principal>)>,
    now: TimestampMs,
) -> Result<RecordBatch, BatchError> {
    let mut builder = BatchBuilder::new(Compression::None);
    for (record, author) in records {
        let name = author.as_ref().map(|it| it.as_str().as_bytes());
        let headers = Vec::from_iter(name.map(|it| (PRINCIPAL_HEADER, Some(it))));
        let message = MetadataRecord {
            record: Some(record),
        };
        builder.append(now, None, Some(&message.encode_to_vec()), &headers);
    }
    builder.build()
}

/// Decodes the records of a batch.
pub(crate) fn from_batch(batch: &RecordBatch) -> Result<Vec<StoredRecord>, DecodeError> {
    let mut records = batch
        .records()?
        .map(|record| {
            let record = record?;
            let offset = record.offset;
            let value = record.value.ok_or(DecodeError::NoValue { offset })?;
            let message = MetadataRecord::decode(value)
                .map_err(|error| DecodeError::Message { offset, error })?;
            let header = record
                .headers
                .into_iter()
                .find(|it| it.key_str() == PRINCIPAL_HEADER);
            let principal = header.and_then(|it| it.value).unwrap_or_default();
            Ok(StoredRecord {
                offset,
                timestamp: record.timestamp,
                principal: String::from_utf8_lossy(&principal).into_owned(),
                message,
            })
        })
        .collect::<Result<Vec<_>, DecodeError>>()?;
    // In an old record, only its author shows that a move is an operator's choice.
    if let Some(first) = records.first_mut().filter(|it| !it.principal.is_empty())
        && let Some(Record::ReassignmentBegun(begun)) = &mut first.message.record
    {
        begun.pinned.get_or_insert(true);
    }
    Ok(records)
}

/// Returns whether the value of a record has a password, an access key or a signing secret. The
/// content decides, so that tools also recognize a segment that was copied out of the metadata
/// partition.
pub fn contains_credentials(value: &[u8]) -> bool {
    match MetadataRecord::decode(value).map(|message| message.record) {
        Ok(Some(Record::UserChanged(user))) => {
            !user.scram.is_empty() || !user.access_key.is_empty()
        }
        Ok(Some(Record::GroupConfigChanged(group))) => {
            group.config.keys().any(|name| is_secret_setting(name))
        }
        Ok(Some(Record::MirrorChanged(changed))) => changed
            .mirror
            .and_then(|it| it.spec?.source?.secrets)
            .is_some(),
        Ok(Some(Record::SnapshotPart(part))) => !part.data.is_empty(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{Offset, TimestampMs};
    use quipu_proto::internal::v1::{ProducerIdsReserved, metadata_record::Record};

    use super::{from_batch, to_batch};

    #[test]
    fn records_round_trip_through_a_batch() {
        let block = |next_id| {
            Record::ProducerIdsReserved(ProducerIdsReserved {
                node_id: 1,
                next_id,
            })
        };
        let batch = to_batch(
            vec![(block(1000), None), (block(2000), None)],
            TimestampMs::new(5),
        )
        .unwrap();
        let records = from_batch(&batch).unwrap();
        let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
        assert_eq!(offsets, [Offset::new(0), Offset::new(1)]);
        assert_eq!(records[1].message.record, Some(block(2000)));
    }
}

//! Turns a produce request into a validated batch.

use std::time::Duration;

use quipu_broker::{
    BrokerError,
    api::{Acks, Payload, Prepared, Produce, Resource, Session, TransactionVersion},
};
use quipu_model::{
    PartitionId, RecordBatch, TimestampMs, TransactionalId,
    acl::Operation,
    batch::{BatchBuilder, Compression},
    partition_for_key,
};
use quipu_proto::v1;

use crate::convert::{invalid_request_error, milliseconds};

/// Authorizes a request, charges it to the client's quota and validates its batch. Returns the
/// client's throttle time even if the batch is invalid.
pub(crate) fn prepare(
    session: &Session,
    mut request: v1::ProduceRequest,
) -> (Duration, Result<Prepared, BrokerError>) {
    let authorized = session.check(Operation::Write, Resource::Topic(&request.topic));
    let checked = authorized.and_then(|()| check_keys(session, &request));
    let parsed = checked.and_then(|()| parse(&mut request, session.now()));
    let (produce, transaction) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return (Duration::ZERO, Err(error)),
    };
    let charged = session.records().charge_produce(produce.payload.size());
    let prepared = match transaction {
        None => charged.prepare(produce),
        Some(id) => charged.prepare_transactional(produce, &id, TransactionVersion::V2),
    };
    (charged.throttle, prepared)
}

/// Refuses plain records whose sender may expect that their keys select the partition.
fn check_keys(session: &Session, request: &v1::ProduceRequest) -> Result<(), BrokerError> {
    let Some(v1::produce_request::Payload::Records(plain)) = &request.payload else {
        return Ok(());
    };
    let has_keys = || plain.records.iter().any(|it| it.key.is_some());
    if request.partition != 0 || request.ignore_keys || !has_keys() {
        return Ok(());
    }
    let topic = session
        .topics()
        .topic_for(Operation::Write, &request.topic)?;
    let partitions = topic.assignments.len() as u32;
    for (index, record) in plain.records.iter().enumerate() {
        let key = record.key.as_deref();
        let partition = key.map_or(0, |it| partition_for_key(it, partitions));
        if partition != 0 {
            return Err(invalid_request_error(format!(
                "the key of record {index} belongs to partition {partition} of {}, but the request is for partition 0: set the partition, use Records/Append, or set ignore_keys",
                topic.name
            )));
        }
    }
    Ok(())
}

/// Takes the payload out of a request. Plain records are encoded into a batch.
fn parse(
    request: &mut v1::ProduceRequest,
    now: TimestampMs,
) -> Result<(Produce<'_>, Option<TransactionalId>), BrokerError> {
    let transaction = match request.transactional_id.as_str() {
        "" => None,
        id => Some(TransactionalId::new(id)?),
    };
    let payload = match request.payload.take() {
        Some(v1::produce_request::Payload::Batch(bytes)) => Payload::Encoded(bytes),
        Some(v1::produce_request::Payload::Records(_)) if transaction.is_some() => {
            return Err(invalid_request_error(
                "plain records cannot belong to a transaction: send a transactional batch",
            ));
        }
        Some(v1::produce_request::Payload::Records(records)) => {
            Payload::Built(build_batch(&records.records, now)?)
        }
        None => {
            return Err(invalid_request_error(
                "the request contains neither a batch nor records",
            ));
        }
    };
    let produce = Produce {
        topic: &request.topic,
        partition: PartitionId::new(request.partition),
        acks: acks(request.acks)?,
        timeout: milliseconds(request.timeout_ms),
        payload,
    };
    Ok((produce, transaction))
}

fn acks(value: i32) -> Result<Acks, BrokerError> {
    match v1::Acks::try_from(value) {
        Ok(v1::Acks::Unspecified | v1::Acks::All) => Ok(Acks::All),
        Ok(v1::Acks::Leader) => Ok(Acks::Leader),
        Ok(v1::Acks::None) => Ok(Acks::None),
        Err(_) => Err(invalid_request_error(format!(
            "acks {value} is unknown: use ACKS_ALL, ACKS_LEADER or ACKS_NONE"
        ))),
    }
}

fn build_batch(records: &[v1::PlainRecord], now: TimestampMs) -> Result<RecordBatch, BrokerError> {
    let mut builder = BatchBuilder::new(Compression::None);
    for record in records {
        let headers: Vec<_> = record
            .headers
            .iter()
            .map(|header| (header.key.as_str(), header.value.as_deref()))
            .collect();
        builder.append(
            timestamp(record, now)?,
            record.key.as_deref(),
            record.value.as_deref(),
            &headers,
        );
    }
    Ok(builder.build()?)
}

/// Returns the timestamp with which a plain record is stored.
pub(crate) fn timestamp(
    record: &v1::PlainRecord,
    now: TimestampMs,
) -> Result<TimestampMs, BrokerError> {
    let timestamp = record.timestamp_ms.map_or(now, TimestampMs::new);
    if timestamp < TimestampMs::NONE {
        return Err(invalid_request_error(format!(
            "timestamp_ms {timestamp} is out of range: use milliseconds since the Unix epoch, or omit it"
        )));
    }
    Ok(timestamp)
}

#[cfg(test)]
mod tests {
    use quipu_broker::{BrokerError, Reason, api::Payload};
    use quipu_model::TimestampMs;
    use quipu_proto::v1;

    use super::parse;

    fn request(records: Vec<v1::PlainRecord>) -> v1::ProduceRequest {
        v1::ProduceRequest {
            topic: "t".to_owned(),
            payload: Some(v1::produce_request::Payload::Records(v1::PlainRecords {
                records,
            })),
            ..v1::ProduceRequest::default()
        }
    }

    fn convert(mut request: v1::ProduceRequest) -> Result<Payload, BrokerError> {
        parse(&mut request, TimestampMs::new(77)).map(|(produce, _)| produce.payload)
    }

    #[test]
    fn plain_records_become_a_valid_batch() {
        let header = v1::Header {
            key: "h".to_owned(),
            value: None,
        };
        let record = v1::PlainRecord {
            key: Some(b"k".as_slice().into()),
            value: None,
            headers: vec![header.clone(), header],
            timestamp_ms: None,
        };
        let dated = v1::PlainRecord {
            timestamp_ms: Some(5),
            ..record.clone()
        };
        let Payload::Built(batch) = convert(request(vec![record, dated])).unwrap() else {
            panic!("the records should be in a new batch");
        };
        batch.validate_records().unwrap();
        let records: Vec<_> = batch.records().unwrap().map(Result::unwrap).collect();
        assert_eq!(records[0].timestamp, TimestampMs::new(77));
        assert_eq!(records[1].timestamp, TimestampMs::new(5));
        assert_eq!(records[0].key.as_deref(), Some(b"k".as_slice()));
        assert_eq!(records[0].value, None);
        assert_eq!(records[0].headers.len(), 2);
    }

    #[test]
    fn incomplete_requests_are_rejected() {
        let no_payload = v1::ProduceRequest::default();
        assert_eq!(
            convert(no_payload).unwrap_err().reason,
            Reason::InvalidRequest
        );
        let no_records = request(Vec::new());
        assert_eq!(
            convert(no_records).unwrap_err().reason,
            Reason::InvalidBatch
        );
        let unknown_acks = v1::ProduceRequest {
            acks: 9,
            ..request(vec![v1::PlainRecord::default()])
        };
        assert_eq!(
            convert(unknown_acks).unwrap_err().reason,
            Reason::InvalidRequest
        );
    }
}

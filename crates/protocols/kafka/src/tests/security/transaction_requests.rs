//! A sample of each request about transactions. Their producer does not exist, so they open none.

use super::{
    add, build,
    requests::{Target, produce},
};
use crate::wire::messages::{
    add_offsets_to_txn_request::AddOffsetsToTxnRequest,
    add_partitions_to_txn_request::AddPartitionsToTxnRequest,
    describe_producers_request::DescribeProducersRequest,
    describe_transactions_request::DescribeTransactionsRequest, end_txn_request::EndTxnRequest,
    find_coordinator_request::FindCoordinatorRequest,
    init_producer_id_request::InitProducerIdRequest,
    list_transactions_request::ListTransactionsRequest, produce_request::ProduceRequest,
    txn_offset_commit_request::TxnOffsetCommitRequest,
    write_txn_markers_request::WriteTxnMarkersRequest,
};

pub(super) fn find_transaction_coordinator(t: &Target) -> FindCoordinatorRequest {
    FindCoordinatorRequest {
        key_type: 1,
        key: t.transactional_id.into(),
        coordinator_keys: vec![t.transactional_id.into()],
    }
}

pub(super) fn init_transactions(t: &Target) -> InitProducerIdRequest {
    build(|r: &mut InitProducerIdRequest| {
        r.transactional_id = Some(t.transactional_id.into());
        r.transaction_timeout_ms = 900_000;
    })
}

pub(super) fn produce_in_transaction(t: &Target) -> ProduceRequest {
    ProduceRequest {
        transactional_id: Some(t.transactional_id.into()),
        ..produce(t)
    }
}

pub(super) fn add_partitions_to_txn(t: &Target) -> AddPartitionsToTxnRequest {
    build(|r: &mut AddPartitionsToTxnRequest| {
        (r.transactional_id, r.producer_id) = (t.transactional_id.into(), i64::MAX);
        let topic = add(&mut r.topics);
        topic.name = t.topic.into();
        add(&mut topic.partitions);
    })
}

pub(super) fn add_offsets_to_txn(t: &Target) -> AddOffsetsToTxnRequest {
    build(|r: &mut AddOffsetsToTxnRequest| {
        (r.transactional_id, r.producer_id) = (t.transactional_id.into(), i64::MAX);
        r.group_id = t.group.into();
    })
}

pub(super) fn txn_offset_commit(t: &Target) -> TxnOffsetCommitRequest {
    build(|r: &mut TxnOffsetCommitRequest| {
        (r.transactional_id, r.producer_id) = (t.transactional_id.into(), i64::MAX);
        r.group_id = t.group.into();
        let topic = add(&mut r.topics);
        topic.name = t.topic.into();
        topic.topic_id = t.id;
        add(&mut topic.partitions);
    })
}

pub(super) fn end_txn(t: &Target) -> EndTxnRequest {
    build(|r: &mut EndTxnRequest| {
        (r.transactional_id, r.producer_id) = (t.transactional_id.into(), i64::MAX);
    })
}

pub(super) fn describe_transactions(t: &Target) -> DescribeTransactionsRequest {
    DescribeTransactionsRequest {
        transactional_ids: vec![t.transactional_id.into()],
    }
}

pub(super) fn list_transactions(_: &Target) -> ListTransactionsRequest {
    ListTransactionsRequest::default()
}

pub(super) fn describe_producers(t: &Target) -> DescribeProducersRequest {
    build(|r: &mut DescribeProducersRequest| {
        let topic = add(&mut r.topics);
        topic.name = t.topic.into();
        add(&mut topic.partitions);
    })
}

pub(super) fn write_txn_markers(t: &Target) -> WriteTxnMarkersRequest {
    build(|r: &mut WriteTxnMarkersRequest| {
        let topic = add(&mut add(&mut r.markers).topics);
        topic.name = t.topic.into();
        add(&mut topic.partitions);
    })
}

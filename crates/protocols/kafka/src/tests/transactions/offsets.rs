//! The offsets of a group in a transaction.

use quipu_model::Decision::{Abort, Commit};

use super::{Producer, V1, V2, add, build, with_producer};
use crate::{
    error::ErrorCode::{
        IllegalGeneration, InvalidProducerEpoch, InvalidTxnState, StaleMemberEpoch,
        TransactionAbortable, UnknownMemberId, UnknownTopicId, UnstableOffsetCommit,
    },
    wire::messages::{
        add_offsets_to_txn_request::AddOffsetsToTxnRequest,
        consumer_group_heartbeat_request::ConsumerGroupHeartbeatRequest,
        metadata_request::MetadataRequest, offset_fetch_request::OffsetFetchRequest,
        txn_offset_commit_request::TxnOffsetCommitRequest,
    },
};

impl Producer {
    fn offset_request(&self, offset: i64) -> TxnOffsetCommitRequest {
        build(|r: &mut TxnOffsetCommitRequest| {
            (r.transactional_id, r.group_id) = (self.name.into(), "g".into());
            (r.producer_id, r.producer_epoch) = (self.id, self.epoch);
            let topic = add(&mut r.topics);
            topic.name = "orders".into();
            add(&mut topic.partitions).committed_offset = offset;
        })
    }

    async fn send_offset(&mut self, offset: i64) {
        if self.version == V1 {
            let request = AddOffsetsToTxnRequest {
                transactional_id: self.name.into(),
                producer_id: self.id,
                producer_epoch: self.epoch,
                group_id: "g".into(),
            };
            self.expect(&request, 4, &[]).await;
        }
        self.expect(&self.offset_request(offset), self.end_version(), &[])
            .await;
    }

    async fn offset(&mut self, require_stable: bool) -> i64 {
        let response = self.expect(&offset_fetch(require_stable), 7, &[]).await;
        response.topics[0].partitions[0].committed_offset
    }
}

/// Asks for one partition in version 7, and for all partitions in later versions.
fn offset_fetch(require_stable: bool) -> OffsetFetchRequest {
    build(|r: &mut OffsetFetchRequest| {
        (r.group_id, r.require_stable) = ("g".into(), require_stable);
        let topic = add(r.topics.insert(Vec::new()));
        (topic.name, topic.partition_indexes) = ("orders".into(), vec![0]);
        let group = add(&mut r.groups);
        (group.group_id, group.topics) = ("g".into(), None);
    })
}

#[test]
fn offsets_are_unstable_until_their_transaction_ends() {
    with_producer(&[V1, V2], async |mut p| {
        for (before, sent, decision) in [(-1, 5, Commit), (5, 9, Abort)] {
            p.send_offset(sent).await;
            assert_eq!(p.offset(false).await, before);
            for version in [7, 8] {
                p.expect(&offset_fetch(true), version, &[UnstableOffsetCommit])
                    .await;
            }
            p.end(decision).await;
            assert_eq!(p.offset(true).await, 5);
        }
    });
}

#[test]
fn late_offsets_are_refused() {
    with_producer(&[V1, V2], async |mut p| {
        p.send_offset(5).await;
        let late = p.offset_request(9);
        p.end(Commit).await;
        if p.version == V1 {
            p.expect(&late, 3, &[InvalidTxnState]).await;
            p.expect(&late, 4, &[TransactionAbortable]).await;
        } else {
            p.expect(&late, 5, &[InvalidProducerEpoch]).await;
        }
        assert_eq!(p.offset(true).await, 5);
    });
}

#[test]
fn member_is_checked_if_the_request_names_one() {
    with_producer(&[V2], async |mut p| {
        let metadata = build(|r: &mut MetadataRequest| {
            add(r.topics.insert(Vec::new())).name = Some("orders".into());
        });
        let mut request = p.offset_request(5);
        p.expect(&request, 6, &[UnknownTopicId]).await;
        request.topics[0].topic_id = p.expect(&metadata, 12, &[]).await.topics[0].topic_id;
        (request.member_id, request.generation_id_or_member_epoch) = ("m".into(), 99);

        let join = build(|r: &mut ConsumerGroupHeartbeatRequest| {
            (r.group_id, r.member_id, r.rebalance_timeout_ms) = ("g".into(), "m".into(), 300_000);
            r.subscribed_topic_names = Some(vec!["orders".into()]);
            r.topic_partitions = Some(Vec::new());
        });
        let epoch = p.expect(&join, 1, &[]).await.member_epoch;
        p.expect(&request, 5, &[IllegalGeneration]).await;
        p.expect(&request, 6, &[StaleMemberEpoch]).await;
        p.send_offset(4).await;
        request.generation_id_or_member_epoch = epoch;
        p.expect(&request, 6, &[]).await;
        request.member_id = "former".into();
        p.expect(&request, 6, &[UnknownMemberId]).await;
        p.end(Commit).await;
        assert_eq!(p.offset(true).await, 5);
    });
}

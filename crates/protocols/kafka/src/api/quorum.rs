//! DescribeQuorum.

use std::sync::Arc;

use quipu_broker::api::{Quorum, QuorumMember};

use super::broker_id;
use crate::{
    client::Client,
    error::ErrorCode,
    wire::messages::{
        describe_quorum_request::DescribeQuorumRequest,
        describe_quorum_response::{
            DescribeQuorumResponse, ObserverState, PartitionData, TopicData, VoterState,
        },
    },
};

/// The name under which Kafka's tools ask for the cluster metadata.
const METADATA_TOPIC: &str = "__cluster_metadata";

pub(crate) async fn describe_quorum(
    client: &Arc<Client>,
    request: DescribeQuorumRequest,
    _version: i16,
) -> DescribeQuorumResponse {
    let refusal = |error: ErrorCode| DescribeQuorumResponse {
        error_code: error.code(),
        topics: Vec::new(),
    };
    let quorum = match client.session.operations().quorum().await {
        Ok(quorum) => quorum,
        Err(error) => return refusal(ErrorCode::from(&error)),
    };
    let is_metadata = match &request.topics[..] {
        [topic] => {
            *topic.topic_name == *METADATA_TOPIC
                && topic.partitions.iter().map(|it| it.partition_index).eq([0])
        }
        _ => false,
    };
    if !is_metadata {
        return refusal(ErrorCode::UnknownTopicOrPartition);
    }
    let topic = TopicData {
        topic_name: METADATA_TOPIC.into(),
        partitions: vec![describe(&quorum, client.session.now().get())],
    };
    DescribeQuorumResponse {
        error_code: ErrorCode::None.code(),
        topics: vec![topic],
    }
}

fn describe(quorum: &Quorum, now: i64) -> PartitionData {
    let state = |member: &QuorumMember| {
        let is_caught_up = member.end_offset >= Some(quorum.high_watermark);
        VoterState {
            replica_id: broker_id(member.node),
            log_end_offset: member.end_offset.map_or(-1, |it| it.get() as i64),
            last_fetch_timestamp: member.end_offset.map_or(-1, |_| now),
            last_caught_up_timestamp: if is_caught_up { now } else { -1 },
        }
    };
    let members = |is_voter| {
        quorum
            .members
            .iter()
            .filter(move |it| it.is_voter == is_voter)
            .map(state)
    };
    let observers = members(false).map(|it| ObserverState {
        replica_id: it.replica_id,
        log_end_offset: it.log_end_offset,
        last_fetch_timestamp: it.last_fetch_timestamp,
        last_caught_up_timestamp: it.last_caught_up_timestamp,
    });
    PartitionData {
        partition_index: 0,
        error_code: quorum
            .leader
            .map_or(ErrorCode::LeaderNotAvailable, |_| ErrorCode::None)
            .code(),
        leader_id: quorum.leader.map_or(-1, broker_id),
        leader_epoch: quorum.epoch.get(),
        high_watermark: quorum.high_watermark.get() as i64,
        current_voters: members(true).collect(),
        observers: observers.collect(),
    }
}

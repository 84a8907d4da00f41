//! Fetch.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, future::Either, stream::FuturesUnordered};
use quipu_broker::api::{Fetch, Fetched};
use quipu_model::{Isolation, LeaderEpoch, Offset, PartitionId, acl::Operation};
use tokio::time::Instant;

use super::{
    NO_LEADER, broker_id, check_topic, isolation, leader_hint_by_name, metadata::endpoints,
    partition, topic_name_by_id,
};
use crate::{
    client::Client,
    error::ErrorCode,
    fetch_sessions::{FetchPlan, FetchSessions, RequestedPartition},
    reply::Outcome,
    wire::{
        Text, Uuid,
        messages::{
            fetch_request::FetchRequest,
            fetch_response::{
                AbortedTransaction, FetchResponse, FetchableTopicResponse, LeaderIdAndEpoch,
                NodeEndpoint, PartitionData,
            },
        },
    },
};

/// The first version that identifies topics by id.
const TOPIC_ID_MIN_VERSION: i16 = 13;
/// The first version with the addresses of brokers. As in Kafka, no earlier one names a new leader:
/// kafka-python drops records that it has fetched if it lacks the address of a leader.
const ENDPOINTS_MIN_VERSION: i16 = 16;
/// The first version with fetch sessions.
const SESSION_MIN_VERSION: i16 = 7;
/// The maximum size of the records in a response, in bytes.
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// The maximum time to wait for records.
const MAX_WAIT: Duration = Duration::from_secs(300);

/// A requested partition with the name of its topic.
#[derive(Debug)]
struct ResolvedPartition {
    requested: RequestedPartition,
    topic: Text,
    /// The partition number, or an error if the partition cannot exist.
    partition: Result<PartitionId, ErrorCode>,
    isolation: Isolation,
    /// The rack of the client, or an empty text.
    rack: Text,
}

/// The result for one partition.
#[derive(Debug)]
enum PartitionResult {
    Batches(Fetched),
    /// An error, with the id and the epoch of the leader to ask instead.
    Failed(ErrorCode, (i32, i32)),
}

pub(crate) async fn fetch(
    client: &Arc<Client>,
    request: FetchRequest,
    version: i16,
) -> Outcome<FetchResponse> {
    let deadline = {
        let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
        Instant::now() + wait.min(MAX_WAIT)
    };
    let max_bytes = usize::try_from(request.max_bytes)
        .unwrap_or(0)
        .min(MAX_RESPONSE_BYTES)
        .min(client.session.records().max_fetch_bytes());
    let min_bytes = usize::try_from(request.min_bytes)
        .unwrap_or(0)
        .min(max_bytes);
    let plan = match version {
        SESSION_MIN_VERSION.. => client.fetch_sessions.lock().plan(&request),
        _ => Ok(FetchPlan {
            partitions: RequestedPartition::all_from_request(&request),
            session: 0,
            incremental: false,
        }),
    };
    let plan = match plan {
        Ok(plan) => plan,
        Err(error) => {
            return Outcome::Response(FetchResponse {
                error_code: error.code(),
                ..FetchResponse::default()
            });
        }
    };
    let (session_id, incremental) = (plan.session, plan.incremental);
    let resolved = resolve_topics(
        client,
        plan.partitions,
        isolation(request.isolation_level),
        &request.rack_id,
        version,
    );
    let mut fetched = read_until(client, &resolved, min_bytes, max_bytes, deadline).await;
    if version < ENDPOINTS_MIN_VERSION {
        fetched.iter_mut().for_each(PartitionResult::omit_leader);
    }
    let bytes = fetched.iter().map(PartitionResult::len).sum();
    let response = FetchResponse {
        throttle_time_ms: client.throttle(client.session.records().charge_fetch(bytes)),
        session_id,
        node_endpoints: node_endpoints(client, &fetched),
        responses: responses(
            &mut client.fetch_sessions.lock(),
            resolved,
            fetched,
            incremental,
        ),
        ..FetchResponse::default()
    };
    Outcome::with_memory(response, &client.memory, bytes).await
}

/// Finds the topics of the requested partitions. Consecutive partitions with the same topic id need
/// only one lookup.
fn resolve_topics(
    client: &Arc<Client>,
    partitions: Vec<RequestedPartition>,
    isolation: Isolation,
    rack: &Text,
    version: i16,
) -> Vec<ResolvedPartition> {
    let mut found: Option<(Uuid, Result<Text, ErrorCode>)> = None;
    let mut name = |requested: &RequestedPartition| match &found {
        _ if version < TOPIC_ID_MIN_VERSION => Ok(requested.topic.clone()),
        Some((id, name)) if *id == requested.id => name.clone(),
        _ => {
            let name = topic_name_by_id(&client.session, Operation::Read, &requested.id);
            found.insert((requested.id, name)).1.clone()
        }
    };
    let partitions = partitions.into_iter();
    partitions
        .map(|requested| {
            let name = name(&requested);
            ResolvedPartition {
                partition: match &name {
                    // An invalid request does not reach the session, which authorizes the others.
                    Ok(name) if requested.index < 0 || requested.offset < 0 => {
                        check_topic(&client.session, Operation::Read, name)
                            .and(partition(requested.index))
                    }
                    Ok(_) => partition(requested.index),
                    Err(error) => Err(*error),
                },
                topic: name.unwrap_or_default(),
                requested,
                isolation,
                rack: rack.clone(),
            }
        })
        .collect()
}

/// Reads until there are enough records, more records are left, a partition needs another broker,
/// or the deadline has passed.
async fn read_until(
    client: &Arc<Client>,
    resolved: &[ResolvedPartition],
    min_bytes: usize,
    max_bytes: usize,
    deadline: Instant,
) -> Vec<PartitionResult> {
    let stopping = client.session.stopping();
    tokio::pin!(stopping);
    loop {
        let (mut fetched, has_backlog) = read(client, resolved, max_bytes).await;
        let bytes: usize = fetched.iter().map(PartitionResult::len).sum();
        let is_final = fetched.iter().any(PartitionResult::is_final);
        if bytes >= min_bytes || has_backlog || is_final || Instant::now() >= deadline {
            return fetched;
        }
        let mut moves: FuturesUnordered<_> = resolved
            .iter()
            .zip(&fetched)
            .filter_map(|(resolved, fetched)| match (resolved.partition, fetched) {
                (Ok(partition), PartitionResult::Batches(fetched)) => {
                    let (topic, isolation) = (&resolved.topic, resolved.isolation);
                    let records = client.session.records();
                    Some(match fetched.is_downloading {
                        true => {
                            Either::Left(records.downloaded(topic, partition, fetched.next_offset))
                        }
                        false => Either::Right(records.readable_end_changed(
                            topic,
                            partition,
                            isolation,
                            fetched.readable_end(isolation),
                            &resolved.rack,
                        )),
                    })
                }
                _ => None,
            })
            .collect();
        tokio::select! {
            // If no partition can change, only the deadline ends the wait.
            Some(()) = moves.next() => {}
            () = tokio::time::sleep_until(deadline) => {}
            () = &mut stopping => return fetched,
        }
        // An empty response lets the client renew its session without an error.
        if !client.is_authenticated() {
            fetched.iter_mut().for_each(PartitionResult::drop_records);
            return fetched;
        }
    }
}

/// Reads each partition once, in order, until the response is full. Also returns whether readable
/// records are left.
async fn read(
    client: &Arc<Client>,
    resolved: &[ResolvedPartition],
    max_bytes: usize,
) -> (Vec<PartitionResult>, bool) {
    let (mut left, mut has_backlog) = (max_bytes, false);
    let mut fetched = Vec::with_capacity(resolved.len());
    for resolved in resolved {
        // The first batch is returned whatever its size. Later ones must fit.
        let first = left == max_bytes;
        let mut read = read_one(client, resolved, left).await;
        if read.len() > left && !first {
            read.drop_records();
            has_backlog = true;
        }
        has_backlog |= read.has_backlog(resolved.isolation);
        left = left.saturating_sub(read.len());
        fetched.push(read);
    }
    (fetched, has_backlog)
}

async fn read_one(
    client: &Arc<Client>,
    resolved: &ResolvedPartition,
    left: usize,
) -> PartitionResult {
    let partition = match resolved.partition {
        Ok(partition) => partition,
        Err(error) => return PartitionResult::Failed(error, NO_LEADER),
    };
    let Ok(offset) = u64::try_from(resolved.requested.offset) else {
        return PartitionResult::Failed(ErrorCode::OffsetOutOfRange, NO_LEADER);
    };
    let max_bytes = usize::try_from(resolved.requested.max_bytes).unwrap_or(0);
    let fetching = client.session.records().fetch(Fetch {
        topic: &resolved.topic,
        partition,
        offset: Offset::new(offset),
        max_bytes: max_bytes.min(left),
        min_bytes: 0,
        max_wait: Duration::ZERO,
        isolation: resolved.isolation,
        rack: &resolved.rack,
        waits_for_bucket: false,
    });
    let leader = || {
        leader_hint_by_name(
            &client.session,
            Operation::Read,
            &resolved.topic,
            resolved.requested.index,
        )
    };
    match fetching.await {
        Ok(fetched) => match check_leader_epoch(resolved.requested.epoch, &fetched.leader_epochs) {
            Some(error @ ErrorCode::FencedLeaderEpoch) => PartitionResult::Failed(error, leader()),
            Some(error) => PartitionResult::Failed(error, NO_LEADER),
            None => PartitionResult::Batches(fetched),
        },
        Err(error) => PartitionResult::Failed(
            ErrorCode::from(&error),
            error.leader.map_or(NO_LEADER, |_| leader()),
        ),
    }
}

/// Returns an error if the leader epoch of the client is not an epoch of the leader.
fn check_leader_epoch(
    client_epoch: i32,
    epochs: &RangeInclusive<LeaderEpoch>,
) -> Option<ErrorCode> {
    match client_epoch {
        ..0 => None,
        _ if client_epoch < epochs.start().get() => Some(ErrorCode::FencedLeaderEpoch),
        _ if client_epoch > epochs.end().get() => Some(ErrorCode::UnknownLeaderEpoch),
        _ => None,
    }
}

impl PartitionResult {
    fn drop_records(&mut self) {
        if let Self::Batches(fetched) = self {
            fetched.batches = Bytes::new();
            fetched.aborted = Vec::new();
        }
    }

    fn has_backlog(&self, isolation: Isolation) -> bool {
        matches!(self, Self::Batches(fetched) if fetched.has_backlog(isolation))
    }

    /// Returns whether waiting for records is useless.
    fn is_final(&self) -> bool {
        !matches!(
            self,
            Self::Batches(Fetched {
                nearer_replica: None,
                ..
            })
        )
    }

    fn len(&self) -> usize {
        match self {
            Self::Batches(fetched) => fetched.batches.len(),
            Self::Failed(..) => 0,
        }
    }

    fn omit_leader(&mut self) {
        if let Self::Failed(_, leader) = self {
            *leader = NO_LEADER;
        }
    }

    fn names_leader(&self) -> bool {
        matches!(self, Self::Failed(_, leader) if *leader != NO_LEADER)
    }

    fn into_data(self, index: i32, isolation: Isolation) -> PartitionData {
        match self {
            Self::Batches(fetched) => PartitionData {
                partition_index: index,
                high_watermark: fetched.high_watermark.get() as i64,
                last_stable_offset: fetched.last_stable_offset.get() as i64,
                log_start_offset: fetched.log_start.get() as i64,
                aborted_transactions: (isolation == Isolation::ReadCommitted)
                    .then(|| aborted_transactions(&fetched)),
                preferred_read_replica: fetched.nearer_replica.map_or(-1, |it| broker_id(it.id)),
                records: Some(fetched.batches),
                ..PartitionData::default()
            },
            Self::Failed(code, (leader_id, leader_epoch)) => PartitionData {
                partition_index: index,
                error_code: code.code(),
                high_watermark: -1,
                current_leader: LeaderIdAndEpoch {
                    leader_id,
                    leader_epoch,
                },
                aborted_transactions: None,
                records: Some(Bytes::new()),
                ..PartitionData::default()
            },
        }
    }
}

fn aborted_transactions(fetched: &Fetched) -> Vec<AbortedTransaction> {
    let aborted = fetched.aborted.iter().map(|aborted| AbortedTransaction {
        producer_id: aborted.producer.get(),
        first_offset: aborted.first_offset.get() as i64,
    });
    aborted.collect()
}

fn responses(
    sessions: &mut FetchSessions,
    resolved: Vec<ResolvedPartition>,
    fetched: Vec<PartitionResult>,
    incremental: bool,
) -> Vec<FetchableTopicResponse> {
    let mut responses: Vec<FetchableTopicResponse> = Vec::new();
    for (resolved, fetched) in resolved.into_iter().zip(fetched) {
        let requested = resolved.requested;
        let has_records = fetched.len() > 0;
        let data = fetched.into_data(requested.index, resolved.isolation);
        // Errors and nearer replicas are reported in every response.
        let changed = data.error_code != 0
            || data.preferred_read_replica >= 0
            || sessions.update_partition(
                &requested,
                (
                    data.high_watermark,
                    data.last_stable_offset,
                    data.log_start_offset,
                ),
                has_records,
            );
        if incremental && !changed {
            continue;
        }
        match responses.last_mut() {
            Some(last) if last.topic == requested.topic && last.topic_id == requested.id => {
                last.partitions.push(data);
            }
            _ => responses.push(FetchableTopicResponse {
                topic: requested.topic,
                topic_id: requested.id,
                partitions: vec![data],
            }),
        }
    }
    responses
}

/// Returns the addresses of all brokers if the client must switch to another leader.
fn node_endpoints(client: &Arc<Client>, fetched: &[PartitionResult]) -> Vec<NodeEndpoint> {
    if !fetched.iter().any(PartitionResult::names_leader) {
        return Vec::new();
    }
    let endpoints = endpoints(&client.session.cluster().describe()).into_iter();
    endpoints
        .map(|endpoint| NodeEndpoint {
            node_id: endpoint.id,
            host: endpoint.host,
            port: endpoint.port,
            rack: endpoint.rack,
        })
        .collect()
}

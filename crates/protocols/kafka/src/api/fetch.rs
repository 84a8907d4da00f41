//! Fetch.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use bytes::Bytes;
use quipu_broker::{
    BrokerError,
    api::{Fetch, Fetched, PartitionReader, PollLimits, ReadStop},
};
use quipu_model::{Isolation, LeaderEpoch, Offset, PartitionId, TopicId, acl::Operation};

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
    let limits = PollLimits {
        min_bytes: usize::try_from(request.min_bytes).unwrap_or(0),
        max_bytes: usize::try_from(request.max_bytes)
            .unwrap_or(0)
            .min(MAX_RESPONSE_BYTES)
            .min(client.session.records().max_fetch_bytes()),
        max_wait: Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0)),
    };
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
    let mut fetched = read(client, &resolved, limits).await;
    if version < ENDPOINTS_MIN_VERSION {
        fetched.iter_mut().for_each(PartitionResult::omit_leader);
    }
    let bytes = fetched.iter().map(PartitionResult::len).sum();
    let memory_bytes = fetched.iter().map(PartitionResult::memory_bytes).sum();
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
    Outcome::with_memory(response, &client.memory, memory_bytes).await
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

/// Returns one result for each partition. A refusal of one of them does not wait for the others.
async fn read(
    client: &Client,
    resolved: &[ResolvedPartition],
    mut limits: PollLimits,
) -> Vec<PartitionResult> {
    let mut readers = Vec::with_capacity(resolved.len());
    let opened = resolved
        .iter()
        .map(|it| it.open(client).map(|reader| readers.push(reader)));
    let opened: Vec<_> = opened.collect();
    let mut epochs = resolved
        .iter()
        .zip(readers.iter().map(PartitionReader::leader_epochs));
    if readers.len() < resolved.len()
        || epochs.any(|(it, epochs)| it.check_epoch(client, &epochs).is_err())
    {
        limits.max_wait = Duration::ZERO;
    }
    let mut reads = client.session.records().poll(&readers, limits).await;
    // Other responses can have taken the room while this one waited for the disk.
    let (room, mut bytes) = (client.memory.response_room(), 0);
    for (reader, read) in readers.iter().zip(&mut reads) {
        let Ok(fetched) = read else { continue };
        if bytes > 0 && bytes + fetched.batches.len() > room {
            fetched.withhold(reader);
        }
        bytes += fetched.batches.len();
    }
    let mut reads = reads.into_iter();
    let results = resolved.iter().zip(opened).filter_map(|(it, opened)| {
        let read = match opened {
            Ok(()) => reads.next()?.map_err(|error| it.refusal(client, &error)),
            Err(refusal) => Err(refusal),
        };
        let checked =
            read.and_then(|read| it.check_epoch(client, &read.leader_epochs).map(|()| read));
        Some(match checked {
            Ok(fetched) => PartitionResult::Batches(fetched),
            Err((code, leader)) => PartitionResult::Failed(code, leader),
        })
    });
    results.collect()
}

/// The contents of [`PartitionResult::Failed`].
type Refusal = (ErrorCode, (i32, i32));

impl ResolvedPartition {
    fn open(&self, client: &Client) -> Result<PartitionReader, Refusal> {
        let offset = u64::try_from(self.requested.offset).map(Offset::new);
        let fetch = Fetch {
            topic: &self.topic,
            partition: self.partition.map_err(|error| (error, NO_LEADER))?,
            offset: offset.map_err(|_| (ErrorCode::OffsetOutOfRange, NO_LEADER))?,
            max_bytes: usize::try_from(self.requested.max_bytes).unwrap_or(0),
            min_bytes: 0,
            max_wait: Duration::ZERO,
            isolation: self.isolation,
            rack: &self.rack,
            waits_for_bucket: false,
        };
        let id = Some(self.requested.id).filter(|id| *id != Uuid::default());
        let reader = client
            .session
            .records()
            .open(&fetch, id.map(TopicId::from_bytes));
        reader.map_err(|error| self.refusal(client, &error))
    }

    /// Returns an error if the leader epoch of the client is not an epoch of the leader.
    fn check_epoch(
        &self,
        client: &Client,
        epochs: &RangeInclusive<LeaderEpoch>,
    ) -> Result<(), Refusal> {
        match self.requested.epoch {
            ..0 => Ok(()),
            it if it < epochs.start().get() => {
                Err((ErrorCode::FencedLeaderEpoch, self.leader(client)))
            }
            it if it > epochs.end().get() => Err((ErrorCode::UnknownLeaderEpoch, NO_LEADER)),
            _ => Ok(()),
        }
    }

    fn refusal(&self, client: &Client, error: &BrokerError) -> Refusal {
        let leader = error
            .leader
            .as_ref()
            .map_or(NO_LEADER, |_| self.leader(client));
        (ErrorCode::from(error), leader)
    }

    fn leader(&self, client: &Client) -> (i32, i32) {
        leader_hint_by_name(
            &client.session,
            Operation::Read,
            &self.topic,
            self.requested.index,
        )
    }
}

impl PartitionResult {
    fn len(&self) -> usize {
        match self {
            Self::Batches(fetched) => fetched.batches.len(),
            Self::Failed(..) => 0,
        }
    }

    fn memory_bytes(&self) -> usize {
        match self {
            Self::Batches(fetched) => fetched.memory_bytes(),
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
                preferred_read_replica: match fetched.stop {
                    ReadStop::Nearer(replica) => broker_id(replica.id),
                    _ => -1,
                },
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

//! ShareFetch.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use quipu_broker::api::{AcquireMode, Acquired, Receive, Received, Retries};
use quipu_model::{PartitionKey, acl::Operation};
use tokio::time::Instant;

use super::{
    invalid_request,
    metadata::endpoints,
    milliseconds,
    share_acknowledge::{
        Acknowledged, PartitionError, acknowledge_all, parse_acknowledgements, partition_key,
        session_error, session_key,
    },
    topic_name_by_id,
};
use crate::{
    client::Client,
    error::ErrorCode,
    reply::Outcome,
    settings::ApiError,
    share_sessions::{FINAL_EPOCH, INITIAL_EPOCH, SessionKey},
    wire::{
        Text,
        messages::{
            share_fetch_request::ShareFetchRequest,
            share_fetch_response::{
                AcquiredRecords, LeaderIdAndEpoch, NodeEndpoint, PartitionData, ShareFetchResponse,
                ShareFetchableTopicResponse,
            },
        },
    },
};

/// The value of the acquire mode that limits the number of records strictly.
const RECORD_LIMIT: i8 = 1;
/// The maximum size of the records in a response, in bytes.
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// The maximum time to wait for records.
const MAX_WAIT: Duration = Duration::from_secs(300);

/// The result of a fetch from a partition.
type Fetched = (PartitionKey, Result<Received, PartitionError>);

/// The limits of a response.
#[derive(Clone, Copy, Debug)]
struct Limits {
    records: u32,
    bytes: usize,
    mode: AcquireMode,
}

pub(crate) async fn share_fetch(
    client: &Arc<Client>,
    request: ShareFetchRequest,
    _version: i16,
) -> Outcome<ShareFetchResponse> {
    match fetch(client, request).await {
        Ok(outcome) => outcome,
        Err((error, message)) => Outcome::Response(ShareFetchResponse {
            error_code: error.code(),
            error_message: Some(message.into()),
            ..ShareFetchResponse::default()
        }),
    }
}

async fn fetch(
    client: &Arc<Client>,
    request: ShareFetchRequest,
) -> Result<Outcome<ShareFetchResponse>, ApiError> {
    let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
    let deadline = Instant::now() + wait.min(MAX_WAIT);
    let max_bytes = client.session.records().max_fetch_bytes();
    let limits = limits(&request, max_bytes);
    let key = session_key(client, &request.group_id, &request.member_id)?;
    if request.is_renew_ack && (limits.records > 0 || limits.bytes > 0) {
        return Err(invalid_request(
            "a request that renews locks must not fetch records",
        ));
    }
    let (acknowledged, partitions) = continue_session(client, &key, &request).await?;
    let fetched = match limits.records > 0 && !partitions.is_empty() {
        true => receive_until(client, &key, &partitions, limits, deadline).await,
        false => Vec::new(),
    };
    let sizes = fetched.iter().flat_map(|(_, result)| result);
    let bytes = sizes.map(|received| received.batches.len()).sum();
    let responses = responses(client, acknowledged, fetched);
    let response = ShareFetchResponse {
        throttle_time_ms: client.throttle(client.session.records().charge_fetch(bytes)),
        acquisition_lock_timeout_ms: milliseconds(
            client.session.share_groups().lock_duration(&key.0),
        ),
        node_endpoints: node_endpoints(client, &responses),
        responses,
        ..ShareFetchResponse::default()
    };
    // Reserve at most `max_bytes`, although the last batch can exceed that limit. Reserving more
    // than the whole budget would close the connection, which counts as a failed delivery of the
    // records.
    let reserving = client.memory.reserve_for_response(bytes.min(max_bytes));
    Ok(match reserving.await {
        Ok(memory) => Outcome::ResponseWithPermit(response, memory),
        Err(_) => Outcome::Close,
    })
}

fn limits(request: &ShareFetchRequest, max_bytes: usize) -> Limits {
    let bytes = usize::try_from(request.max_bytes).unwrap_or(0);
    Limits {
        records: u32::try_from(request.max_records).unwrap_or(0),
        bytes: bytes.min(MAX_RESPONSE_BYTES).min(max_bytes),
        mode: match request.share_acquire_mode {
            RECORD_LIMIT => AcquireMode::Strict,
            _ => AcquireMode::WholeBatches,
        },
    }
}

/// Opens, continues or closes the session of a request, and applies the acknowledgements. Returns
/// their results and the partitions from which to fetch.
async fn continue_session(
    client: &Client,
    key: &SessionKey,
    request: &ShareFetchRequest,
) -> Result<(BTreeMap<PartitionKey, Acknowledged>, Vec<PartitionKey>), ApiError> {
    let (mut requested, mut acknowledgements) = (BTreeSet::new(), BTreeMap::new());
    for topic in &request.topics {
        for partition in &topic.partitions {
            let key = partition_key(&topic.topic_id, partition.partition_index)?;
            requested.insert(key);
            let batches = partition.acknowledgement_batches.iter();
            let batches =
                batches.map(|it| (it.first_offset, it.last_offset, &it.acknowledge_types[..]));
            let given = parse_acknowledgements(batches)?;
            if !given.is_empty() {
                acknowledgements.insert(key, given);
            }
        }
    }
    let mut forgotten = BTreeSet::new();
    for topic in &request.forgotten_topics_data {
        for index in &topic.partitions {
            forgotten.insert(partition_key(&topic.topic_id, *index)?);
        }
    }
    match request.share_session_epoch {
        INITIAL_EPOCH if !acknowledgements.is_empty() => Err(invalid_request(
            "the first request of a share session cannot acknowledge records",
        )),
        INITIAL_EPOCH => {
            let partitions = requested.iter().copied().collect();
            let opening = client.open_share_session(key, requested).await;
            opening.map_err(session_error)?;
            Ok((BTreeMap::new(), partitions))
        }
        FINAL_EPOCH => {
            let closing = client.close_share_session(key, acknowledgements).await;
            Ok((closing.map_err(session_error)?, Vec::new()))
        }
        epoch => {
            let sessions = &client.share_sessions;
            let partitions = sessions.advance(key, client.user(), epoch, requested, &forgotten);
            let partitions = partitions.map_err(session_error)?;
            let acknowledged = acknowledge_all(client, key, acknowledgements).await;
            Ok((acknowledged, partitions))
        }
    }
}

/// Receives records until there are some, a partition has an error, or the deadline has passed.
async fn receive_until(
    client: &Arc<Client>,
    key: &SessionKey,
    partitions: &[PartitionKey],
    limits: Limits,
    deadline: Instant,
) -> Vec<Fetched> {
    let names = partitions.iter().map(|key| {
        (
            *key,
            topic_name_by_id(&client.session, Operation::Read, key.topic.as_bytes()),
        )
    });
    let names: Vec<_> = names.collect();
    let stopping = client.session.stopping();
    tokio::pin!(stopping);
    loop {
        let fetched = receive(client, key, &names, limits).await;
        let is_done = |(_, result): &Fetched| match result {
            Ok(received) => !received.acquired.is_empty(),
            Err(_) => true,
        };
        if fetched.iter().any(is_done) || Instant::now() >= deadline {
            return fetched;
        }
        let mut changes: FuturesUnordered<_> = names
            .iter()
            .zip(&fetched)
            .filter_map(|((key, name), (_, result))| {
                let (topic, received) = (name.as_ref().ok()?, result.as_ref().ok()?);
                let seen = received.progress;
                Some(
                    client
                        .session
                        .share_groups()
                        .queue_changed(topic, key.partition, seen),
                )
            })
            .collect();
        tokio::select! {
            // If no partition can change, only the deadline ends the wait.
            Some(()) = changes.next() => {}
            () = tokio::time::sleep_until(deadline) => {}
            () = &mut stopping => return fetched,
        }
        // An empty response lets the client renew its session without an error.
        if !client.is_authenticated() {
            return Vec::new();
        }
    }
}

/// Receives records from each partition once, in order, until the response is full.
async fn receive(
    client: &Client,
    key: &SessionKey,
    partitions: &[(PartitionKey, Result<Text, ErrorCode>)],
    limits: Limits,
) -> Vec<Fetched> {
    let (group, member) = key;
    let (mut records, mut bytes) = (limits.records, limits.bytes);
    let mut fetched = Vec::with_capacity(partitions.len());
    let mut retries = Retries::Separated;
    for (partition, name) in partitions {
        if records == 0 || bytes == 0 {
            break;
        }
        let received = match name {
            Ok(topic) => {
                let receiving = client.session.share_groups().receive(Receive {
                    group,
                    member,
                    topic,
                    partition: partition.partition,
                    max_records: records,
                    max_bytes: bytes,
                    mode: limits.mode,
                    retries,
                });
                receiving.await.map_err(PartitionError::from)
            }
            Err(error) => Err(PartitionError::from(*error)),
        };
        if let Ok(received) = &received
            && !received.acquired.is_empty()
        {
            client.share_sessions.served(key, *partition);
            let count: u64 = received.acquired.iter().map(|it| it.range.len()).sum();
            records = records.saturating_sub(u32::try_from(count).unwrap_or(u32::MAX));
            bytes = bytes.saturating_sub(received.batches.len());
            // A crash of the consumer fails the records of all partitions in the response.
            retries = Retries::NoLastAttempt;
            if received.acquired.iter().any(|it| it.is_last_attempt) {
                records = 0;
            }
        }
        fetched.push((*partition, received));
    }
    fetched
}

/// Returns the partitions with records, errors or acknowledgements.
fn responses(
    client: &Client,
    acknowledged: BTreeMap<PartitionKey, Acknowledged>,
    fetched: Vec<Fetched>,
) -> Vec<ShareFetchableTopicResponse> {
    let leader = |key, error: &PartitionError| {
        let (leader_id, leader_epoch) = error.leader(client, key);
        LeaderIdAndEpoch {
            leader_id,
            leader_epoch,
        }
    };
    let mut partitions = BTreeMap::<PartitionKey, PartitionData>::new();
    for (key, result) in acknowledged {
        let data = partitions.entry(key).or_default();
        if let Err(error) = result {
            data.current_leader = leader(key, &error);
            data.acknowledge_error_code = error.code.code();
            data.acknowledge_error_message = Some(error.message.into());
        }
    }
    for (key, result) in fetched {
        match result {
            Ok(received) if received.acquired.is_empty() => {}
            Ok(received) => {
                let data = partitions.entry(key).or_default();
                data.records = received.batches;
                data.acquired_records = received.acquired.iter().map(acquired_records).collect();
            }
            Err(error) => {
                let data = partitions.entry(key).or_default();
                data.current_leader = leader(key, &error);
                data.error_code = error.code.code();
                data.error_message = Some(error.message.into());
            }
        }
    }
    let mut responses: Vec<ShareFetchableTopicResponse> = Vec::new();
    for (key, data) in partitions {
        let data = PartitionData {
            partition_index: key.partition.get() as i32,
            ..data
        };
        match responses.last_mut() {
            Some(last) if last.topic_id == *key.topic.as_bytes() => last.partitions.push(data),
            _ => responses.push(ShareFetchableTopicResponse {
                topic_id: *key.topic.as_bytes(),
                partitions: vec![data],
            }),
        }
    }
    responses
}

fn acquired_records(acquired: &Acquired) -> AcquiredRecords {
    AcquiredRecords {
        first_offset: acquired.range.first.get() as i64,
        // The range is never empty.
        last_offset: acquired.range.end.get() as i64 - 1,
        delivery_count: i16::try_from(acquired.deliveries).unwrap_or(i16::MAX),
    }
}

/// Returns the addresses of all brokers if the client must switch to another leader.
fn node_endpoints(client: &Client, responses: &[ShareFetchableTopicResponse]) -> Vec<NodeEndpoint> {
    let mut partitions = responses.iter().flat_map(|topic| &topic.partitions);
    if partitions.all(|partition| partition.current_leader.leader_id < 0) {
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

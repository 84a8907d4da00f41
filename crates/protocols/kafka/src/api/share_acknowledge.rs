//! ShareAcknowledge, and the acknowledgements in ShareFetch.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quipu_broker::{
    BrokerError,
    api::{
        AcknowledgeKind, Acknowledgement, GroupId, MemberId, OffsetRange, QueueError,
        QueueRequestError, SessionEnd,
    },
};
use quipu_model::{Offset, PartitionId, PartitionKey, TopicId, acl::Operation};

use super::{
    NO_LEADER, groups::authorized_group, invalid_request, leader_hint, metadata::endpoints,
    milliseconds, topic_name_by_id,
};
use crate::{
    client::Client,
    error::ErrorCode,
    settings::ApiError,
    share_sessions::{FINAL_EPOCH, INITIAL_EPOCH, SessionKey},
    wire::{
        Text, Uuid,
        messages::{
            share_acknowledge_request::ShareAcknowledgeRequest,
            share_acknowledge_response::{
                LeaderIdAndEpoch, NodeEndpoint, PartitionData, ShareAcknowledgeResponse,
                ShareAcknowledgeTopicResponse,
            },
        },
    },
};

/// The result for a partition. An error can name the leader.
pub(super) type Acknowledged = Result<(), PartitionError>;

/// The reason why a request failed for a partition.
#[derive(Clone, Debug)]
pub(super) struct PartitionError {
    pub(super) code: ErrorCode,
    pub(super) message: String,
    names_leader: bool,
}

impl PartitionError {
    /// Returns the id and the epoch of the leader to ask instead.
    pub(super) fn leader(&self, client: &Client, key: PartitionKey) -> (i32, i32) {
        match self.names_leader {
            true => leader_hint(&client.session, key),
            false => NO_LEADER,
        }
    }
}

impl From<BrokerError> for PartitionError {
    fn from(error: BrokerError) -> Self {
        Self {
            code: match ErrorCode::from(&error) {
                code @ (ErrorCode::UnknownTopicOrPartition
                | ErrorCode::KafkaStorageError
                | ErrorCode::TopicAuthorizationFailed) => code,
                // The client finds the leader again and retries.
                _ => ErrorCode::NotLeaderOrFollower,
            },
            names_leader: error.leader.is_some(),
            message: error.message,
        }
    }
}

impl From<ErrorCode> for PartitionError {
    fn from(code: ErrorCode) -> Self {
        let message = match code {
            ErrorCode::TopicAuthorizationFailed => "the client is not authorized to read the topic",
            _ => "the partition does not exist",
        };
        Self {
            code,
            message: message.to_owned(),
            names_leader: false,
        }
    }
}

impl From<QueueRequestError> for PartitionError {
    fn from(failure: QueueRequestError) -> Self {
        let code = match &failure {
            QueueRequestError::Refused(QueueError::InvalidRange(_)) => ErrorCode::InvalidRequest,
            QueueRequestError::Refused(_) => ErrorCode::InvalidRecordState,
            QueueRequestError::Node(error) => return error.clone().into(),
        };
        Self {
            code,
            message: failure.to_string(),
            names_leader: false,
        }
    }
}

/// Adds a message to an error of a share session.
pub(super) fn session_error(error: ErrorCode) -> ApiError {
    let message = match error {
        ErrorCode::ShareSessionLimitReached => {
            "the broker has too many share sessions, or the session has too many partitions"
        }
        ErrorCode::GroupAuthorizationFailed => {
            "the member belongs to another user: use another member id"
        }
        _ => "open another share session",
    };
    (error, message.to_owned())
}

/// Returns the key of a request's session.
///
/// # Errors
/// Returns an error if the group or the member is invalid, or the client may not read the group.
pub(super) fn session_key(
    client: &Client,
    group_id: &Option<Text>,
    member_id: &Option<Text>,
) -> Result<SessionKey, ApiError> {
    let group = authorized_group(
        client,
        Operation::Read,
        group_id.as_deref().unwrap_or_default(),
    )?;
    let member = MemberId::new(member_id.as_deref().unwrap_or_default());
    let member = member.map_err(|error| invalid_request(&error.to_string()))?;
    Ok((group, member))
}

/// Converts the key of a partition.
///
/// # Errors
/// Returns an error if the partition number is negative.
pub(super) fn partition_key(topic: &Uuid, index: i32) -> Result<PartitionKey, ApiError> {
    let partition = u32::try_from(index).map(PartitionId::new);
    let partition = partition.map_err(|_| invalid_request("a partition must not be negative"))?;
    Ok(PartitionKey {
        topic: TopicId::from_bytes(*topic),
        partition,
    })
}

/// Converts acknowledgements: the first offset, the last offset, and one type for all of them or
/// one for each.
///
/// # Errors
/// Returns an error if the offsets or types are invalid.
pub(super) fn parse_acknowledgements<'a>(
    batches: impl Iterator<Item = (i64, i64, &'a [i8])>,
) -> Result<Vec<Acknowledgement>, ApiError> {
    let invalid = || invalid_request("an acknowledgement has invalid offsets or types");
    let mut parsed: Vec<Acknowledgement> = Vec::new();
    for (first, last, types) in batches {
        let first = u64::try_from(first).map_err(|_| invalid())?;
        let last = u64::try_from(last).map_err(|_| invalid())?;
        let count = last.checked_sub(first).ok_or_else(invalid)? + 1;
        let length = match types.len() as u64 {
            1 => count,
            types if types == count => 1,
            _ => return Err(invalid()),
        };
        for (index, kind) in (0..).zip(types) {
            let first = Offset::new(first + index * length);
            let (range, kind) = (
                OffsetRange::new(first, first.plus(length)),
                parse_type(*kind)?,
            );
            match parsed.last_mut() {
                Some(before) if before.kind == kind && before.range.end == first => {
                    before.range.end = range.end;
                }
                _ => parsed.push(Acknowledgement { range, kind }),
            }
        }
    }
    Ok(parsed)
}

fn parse_type(kind: i8) -> Result<AcknowledgeKind, ApiError> {
    Ok(match kind {
        0 => AcknowledgeKind::Gap,
        1 => AcknowledgeKind::Accept,
        2 => AcknowledgeKind::Release,
        3 => AcknowledgeKind::Reject,
        4 => AcknowledgeKind::Renew,
        _ => return Err(invalid_request("the acknowledgement type is unknown")),
    })
}

/// Returns an error if the acknowledgements renew a lock, and the group does not allow that.
fn check_renewal(client: &Client, group: &GroupId, given: &[Acknowledgement]) -> Acknowledged {
    let renews = given.iter().any(|it| it.kind == AcknowledgeKind::Renew);
    if !renews
        || client
            .session
            .share_groups()
            .group_config(group)
            .allows_renewal
    {
        return Ok(());
    }
    Err(PartitionError {
        code: ErrorCode::InvalidRecordState,
        message: format!(
            "group {group} does not allow the renewal of locks: set share.renew.acknowledge.enable=true"
        ),
        names_leader: false,
    })
}

/// Applies the acknowledgements of a request.
pub(super) async fn acknowledge_all(
    client: &Client,
    (group, member): &SessionKey,
    acknowledgements: BTreeMap<PartitionKey, Vec<Acknowledgement>>,
) -> BTreeMap<PartitionKey, Acknowledged> {
    let acknowledging = acknowledgements.into_iter().map(async |(key, given)| {
        let acknowledged = async {
            let topic = topic_name_by_id(&client.session, Operation::Read, key.topic.as_bytes())?;
            check_renewal(client, group, &given)?;
            let partition = (&*topic, key.partition);
            let acknowledging = client
                .session
                .share_groups()
                .acknowledge(group, member, partition, given);
            Ok(acknowledging.await?)
        };
        (key, acknowledged.await)
    });
    let results = futures::future::join_all(acknowledging).await;
    results.into_iter().collect()
}

impl Client {
    /// Opens the share session of a member. It ends with this connection.
    pub(super) async fn open_share_session(
        &self,
        key: &SessionKey,
        partitions: BTreeSet<PartitionKey>,
    ) -> Result<(), ErrorCode> {
        let replaced = self
            .share_sessions
            .open(key, self.user(), self.connection, partitions)?;
        // The member has lost the records that it received in an earlier session.
        self.return_records(key, replaced, SessionEnd::Lost).await;
        Ok(())
    }

    /// Closes the share session of a member, and applies its last acknowledgements.
    pub(super) async fn close_share_session(
        &self,
        key: &SessionKey,
        acknowledgements: BTreeMap<PartitionKey, Vec<Acknowledgement>>,
    ) -> Result<BTreeMap<PartitionKey, Acknowledged>, ErrorCode> {
        let used = self.share_sessions.close(key, self.user())?;
        let acknowledged = acknowledge_all(self, key, acknowledgements).await;
        self.return_records(key, used, SessionEnd::Closed).await;
        Ok(acknowledged)
    }

    /// Ends the share sessions that this connection opened.
    pub(crate) async fn end_share_sessions(&self) {
        for (key, used) in self.share_sessions.close_all(self.connection) {
            self.return_records(&key, used, SessionEnd::Lost).await;
        }
    }

    /// Releases the records that a member holds.
    async fn return_records(
        &self,
        (group, member): &SessionKey,
        partitions: BTreeSet<PartitionKey>,
        end: SessionEnd,
    ) {
        let ending = self
            .session
            .share_groups()
            .end_queue_session(group, member, partitions, end);
        ending.await;
    }
}

pub(crate) async fn share_acknowledge(
    client: &Arc<Client>,
    request: ShareAcknowledgeRequest,
    _version: i16,
) -> ShareAcknowledgeResponse {
    match acknowledge(client, request).await {
        Ok(response) => response,
        Err((error, message)) => ShareAcknowledgeResponse {
            error_code: error.code(),
            error_message: Some(message.into()),
            ..ShareAcknowledgeResponse::default()
        },
    }
}

async fn acknowledge(
    client: &Arc<Client>,
    request: ShareAcknowledgeRequest,
) -> Result<ShareAcknowledgeResponse, ApiError> {
    let key = session_key(client, &request.group_id, &request.member_id)?;
    let mut acknowledgements = BTreeMap::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            let batches = partition.acknowledgement_batches.iter();
            let batches =
                batches.map(|it| (it.first_offset, it.last_offset, &it.acknowledge_types[..]));
            acknowledgements.insert(
                partition_key(&topic.topic_id, partition.partition_index)?,
                parse_acknowledgements(batches)?,
            );
        }
    }
    let acknowledged = match request.share_session_epoch {
        INITIAL_EPOCH => return Err(session_error(ErrorCode::InvalidShareSessionEpoch)),
        FINAL_EPOCH => {
            let closing = client.close_share_session(&key, acknowledgements);
            closing.await.map_err(session_error)?
        }
        epoch => {
            let (added, forgotten) = (BTreeSet::new(), BTreeSet::new());
            let advanced =
                client
                    .share_sessions
                    .advance(&key, client.user(), epoch, added, &forgotten);
            advanced.map_err(session_error)?;
            acknowledge_all(client, &key, acknowledgements).await
        }
    };
    let names_leader = |result: &Acknowledged| result.as_ref().is_err_and(|it| it.names_leader);
    let node_endpoints = match acknowledged.values().any(names_leader) {
        true => node_endpoints(client),
        false => Vec::new(),
    };
    Ok(ShareAcknowledgeResponse {
        acquisition_lock_timeout_ms: milliseconds(
            client.session.share_groups().lock_duration(&key.0),
        ),
        responses: responses(client, acknowledged),
        node_endpoints,
        ..ShareAcknowledgeResponse::default()
    })
}

fn responses(
    client: &Client,
    acknowledged: BTreeMap<PartitionKey, Acknowledged>,
) -> Vec<ShareAcknowledgeTopicResponse> {
    let mut responses: Vec<ShareAcknowledgeTopicResponse> = Vec::new();
    for (key, result) in acknowledged {
        let data = PartitionData {
            partition_index: key.partition.get() as i32,
            ..result.map_or_else(
                |it| error_data(client, key, it),
                |()| PartitionData::default(),
            )
        };
        match responses.last_mut() {
            Some(last) if last.topic_id == *key.topic.as_bytes() => last.partitions.push(data),
            _ => responses.push(ShareAcknowledgeTopicResponse {
                topic_id: *key.topic.as_bytes(),
                partitions: vec![data],
            }),
        }
    }
    responses
}

fn error_data(client: &Client, key: PartitionKey, error: PartitionError) -> PartitionData {
    let (leader_id, leader_epoch) = error.leader(client, key);
    PartitionData {
        error_code: error.code.code(),
        error_message: Some(error.message.into()),
        current_leader: LeaderIdAndEpoch {
            leader_id,
            leader_epoch,
        },
        ..PartitionData::default()
    }
}

fn node_endpoints(client: &Client) -> Vec<NodeEndpoint> {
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

#[cfg(test)]
mod tests {
    use quipu_broker::api::AcknowledgeKind::{Accept, Gap, Release};

    use super::parse_acknowledgements;

    #[test]
    fn one_type_or_a_type_for_each_offset() {
        let given: [(i64, i64, &[i8]); 3] = [(0, 9, &[1]), (10, 13, &[1, 1, 0, 2]), (20, 20, &[2])];
        let parsed = parse_acknowledgements(given.into_iter()).unwrap();
        let parsed = parsed.iter().map(|it| {
            let range = it.range;
            (range.first.get(), range.end.get(), it.kind)
        });
        let expected = [
            (0, 12, Accept),
            (12, 13, Gap),
            (13, 14, Release),
            (20, 21, Release),
        ];
        assert_eq!(parsed.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn invalid_acknowledgements_are_rejected() {
        let given: [(i64, i64, &[i8]); 6] = [
            (-1, 2, &[1]),
            (3, 2, &[1]),
            (0, 2, &[]),
            (0, 2, &[1, 1]),
            (0, 2, &[5]),
            (0, i64::MAX, &[1, 1]),
        ];
        for batch in given {
            assert!(
                parse_acknowledgements([batch].into_iter()).is_err(),
                "{batch:?}"
            );
        }
    }
}

//! Fetch sessions. Within a session, requests and responses contain only the partitions that have
//! changed.
//!
//! A session belongs to its connection. If a client continues a session on another connection, it
//! receives an error and starts a new session.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

use crate::{
    error::ErrorCode,
    wire::{Text, Uuid, messages::fetch_request::FetchRequest},
};

/// The maximum number of partitions in a session. A request with more partitions is served without
/// a session.
const MAX_SESSION_PARTITIONS: usize = 10_000;
/// The epoch of a request that ends its session, or that does not use sessions.
const FINAL_EPOCH: i32 = -1;
/// The epoch of a request that starts a session.
const INITIAL_EPOCH: i32 = 0;

/// A partition in a fetch request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequestedPartition {
    /// Empty if the request names the topic by its id.
    pub(crate) topic: Text,
    pub(crate) id: Uuid,
    pub(crate) index: i32,
    pub(crate) offset: i64,
    pub(crate) max_bytes: i32,
    /// The leader epoch that the client knows. -1 means that it knows none.
    pub(crate) epoch: i32,
}

/// Identifies a partition by topic name, topic id and partition number.
type Key = (Text, Uuid, i32);

impl RequestedPartition {
    fn key(&self) -> Key {
        (self.topic.clone(), self.id, self.index)
    }

    /// Returns all partitions of a request.
    pub(crate) fn all_from_request(request: &FetchRequest) -> Vec<Self> {
        let topics = request.topics.iter();
        topics
            .flat_map(|topic| {
                // The name is copied, because the session would otherwise keep the received frame
                // in memory.
                let name = Text::from(&*topic.topic);
                topic.partitions.iter().map(move |partition| Self {
                    topic: name.clone(),
                    id: topic.topic_id,
                    index: partition.partition,
                    offset: partition.fetch_offset,
                    max_bytes: partition.partition_max_bytes,
                    epoch: partition.current_leader_epoch,
                })
            })
            .collect()
    }
}

/// The high watermark, the last stable offset and the log start offset that the client has
/// received.
type ReportedOffsets = (i64, i64, i64);

/// The fetch session of a connection. There is at most one at a time.
#[derive(Debug, Default)]
pub(crate) struct FetchSessions {
    /// The id of the last session. 0 means that there was none.
    last_id: i32,
    open: Option<FetchSession>,
}

#[derive(Debug)]
struct FetchSession {
    /// The epoch of the next request.
    next_epoch: i32,
    partitions: BTreeMap<Key, (RequestedPartition, Option<ReportedOffsets>)>,
    /// The last partition that had records. The next response starts after it, so that all
    /// partitions get their turn.
    last_served: Option<Key>,
}

/// The partitions to fetch for a request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FetchPlan {
    pub(crate) partitions: Vec<RequestedPartition>,
    /// The id of the session. 0 means that there is none.
    pub(crate) session: i32,
    /// Whether the response omits partitions that have not changed.
    pub(crate) incremental: bool,
}

impl FetchSessions {
    /// Returns the partitions to fetch for a request, including those that only the session
    /// contains.
    ///
    /// # Errors
    /// Returns an error if the session does not exist or the request has the wrong epoch.
    pub(crate) fn plan(&mut self, request: &FetchRequest) -> Result<FetchPlan, ErrorCode> {
        match request.session_epoch {
            FINAL_EPOCH => {
                self.open = None;
                Ok(FetchPlan {
                    partitions: RequestedPartition::all_from_request(request),
                    session: 0,
                    incremental: false,
                })
            }
            INITIAL_EPOCH => Ok(self.start_session(RequestedPartition::all_from_request(request))),
            epoch => self.continue_session(request, epoch),
        }
    }

    fn start_session(&mut self, partitions: Vec<RequestedPartition>) -> FetchPlan {
        self.open = None;
        if partitions.is_empty() || partitions.len() > MAX_SESSION_PARTITIONS {
            return FetchPlan {
                partitions,
                session: 0,
                incremental: false,
            };
        }
        self.last_id = self.last_id.checked_add(1).unwrap_or(1);
        let known = partitions
            .iter()
            .map(|requested| (requested.key(), (requested.clone(), None)));
        self.open = Some(FetchSession {
            next_epoch: 1,
            partitions: known.collect(),
            last_served: None,
        });
        FetchPlan {
            partitions,
            session: self.last_id,
            incremental: false,
        }
    }

    fn continue_session(
        &mut self,
        request: &FetchRequest,
        epoch: i32,
    ) -> Result<FetchPlan, ErrorCode> {
        let session = self.open.as_mut();
        let session = session.filter(|_| request.session_id == self.last_id);
        let session = session.ok_or(ErrorCode::FetchSessionIdNotFound)?;
        if epoch != session.next_epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        session.next_epoch = epoch.checked_add(1).unwrap_or(1);
        for topic in &request.forgotten_topics_data {
            for index in &topic.partitions {
                let key = (topic.topic.clone(), topic.topic_id, *index);
                session.partitions.remove(&key);
            }
        }
        for requested in RequestedPartition::all_from_request(request) {
            session
                .partitions
                .insert(requested.key(), (requested, None));
        }
        if session.partitions.len() > MAX_SESSION_PARTITIONS {
            self.open = None;
            return Err(ErrorCode::FetchSessionIdNotFound);
        }
        Ok(FetchPlan {
            partitions: session.partitions_in_rotation(),
            session: self.last_id,
            incremental: true,
        })
    }

    /// Records the offsets that the response contains. Returns `false` if the client already knows
    /// them and there are no records.
    pub(crate) fn update_partition(
        &mut self,
        requested: &RequestedPartition,
        now: ReportedOffsets,
        has_records: bool,
    ) -> bool {
        let Some(session) = &mut self.open else {
            return true;
        };
        let key = requested.key();
        let Some((_, reported)) = session.partitions.get_mut(&key) else {
            return true;
        };
        let changed = reported.replace(now) != Some(now);
        if has_records {
            session.last_served = Some(key);
        }
        changed || has_records
    }
}

impl FetchSession {
    fn partitions_in_rotation(&self) -> Vec<RequestedPartition> {
        let all =
            |(requested, _): &(RequestedPartition, Option<ReportedOffsets>)| requested.clone();
        match &self.last_served {
            None => self.partitions.values().map(all).collect(),
            Some(last) => {
                let behind = self.partitions.range((Excluded(last), Unbounded));
                let before = self.partitions.range(..=last);
                behind.chain(before).map(|(_, known)| all(known)).collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::FetchSessions;
    use crate::{
        error::ErrorCode,
        wire::messages::fetch_request::{FetchPartition, FetchRequest, FetchTopic, ForgottenTopic},
    };

    fn request(session_id: i32, session_epoch: i32, partitions: &[(i32, i64)]) -> FetchRequest {
        let partition = |(partition, fetch_offset): &(i32, i64)| FetchPartition {
            partition: *partition,
            fetch_offset: *fetch_offset,
            ..FetchPartition::default()
        };
        let topic = FetchTopic {
            topic: "a".into(),
            partitions: partitions.iter().map(partition).collect(),
            ..FetchTopic::default()
        };
        FetchRequest {
            session_id,
            session_epoch,
            topics: if partitions.is_empty() {
                Vec::new()
            } else {
                vec![topic]
            },
            ..FetchRequest::default()
        }
    }

    fn planned_offsets(sessions: &mut FetchSessions, request: &FetchRequest) -> Vec<(i32, i64)> {
        let plan = sessions.plan(request).unwrap();
        let partitions = plan.partitions.iter();
        partitions
            .map(|requested| (requested.index, requested.offset))
            .collect()
    }

    #[test]
    fn fetch_session_remembers_partitions() {
        let mut sessions = FetchSessions::default();
        let begun = sessions.plan(&request(0, 0, &[(0, 5), (1, 6)])).unwrap();
        assert_eq!((begun.session, begun.incremental), (1, false));
        assert_eq!(
            planned_offsets(&mut sessions, &request(1, 1, &[])),
            [(0, 5), (1, 6)]
        );
        assert_eq!(
            planned_offsets(&mut sessions, &request(1, 2, &[(1, 9)])),
            [(0, 5), (1, 9)]
        );
        let mut forgets = request(1, 3, &[]);
        forgets.forgotten_topics_data = vec![ForgottenTopic {
            topic: "a".into(),
            partitions: vec![0],
            ..ForgottenTopic::default()
        }];
        assert_eq!(planned_offsets(&mut sessions, &forgets), [(1, 9)]);
    }

    #[test]
    fn out_of_order_session_epochs_are_rejected() {
        let mut sessions = FetchSessions::default();
        let unknown = sessions.plan(&request(7, 1, &[]));
        assert_eq!(unknown, Err(ErrorCode::FetchSessionIdNotFound));
        sessions.plan(&request(0, 0, &[(0, 0)])).unwrap();
        let skipped = sessions.plan(&request(1, 2, &[]));
        assert_eq!(skipped, Err(ErrorCode::InvalidFetchSessionEpoch));
        // A request without a session ends the current one.
        assert_eq!(
            sessions.plan(&request(1, -1, &[(0, 0)])).unwrap().session,
            0
        );
        assert!(sessions.plan(&request(1, 1, &[])).is_err());
    }

    #[test]
    fn incremental_fetch_reports_changes_and_rotates_partitions() {
        let mut sessions = FetchSessions::default();
        let begun = sessions
            .plan(&request(0, 0, &[(0, 0), (1, 0), (2, 0)]))
            .unwrap();
        assert!(sessions.update_partition(&begun.partitions[1], (3, 3, 0), true));
        assert!(!sessions.update_partition(&begun.partitions[1], (3, 3, 0), false));
        assert!(sessions.update_partition(&begun.partitions[1], (4, 3, 0), false));
        assert!(sessions.update_partition(&begun.partitions[1], (4, 4, 0), false));
        let next = planned_offsets(&mut sessions, &request(1, 1, &[]));
        assert_eq!(next, [(2, 0), (0, 0), (1, 0)]);
    }
}

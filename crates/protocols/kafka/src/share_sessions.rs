//! Share sessions: the partitions from which the members of share groups fetch.
//!
//! A member has one session on each node. Its ShareFetch and ShareAcknowledge requests can arrive
//! on different connections. The session ends with the connection that opened it. Only the user
//! that opened it can use, replace or close it.

use std::{
    collections::{BTreeSet, HashMap, hash_map::Entry},
    ops::Bound::{Excluded, Unbounded},
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;
use quipu_broker::api::{GroupId, MemberId};
use quipu_model::{PartitionKey, acl::Principal};

use crate::error::ErrorCode;

/// The epoch of a request that opens a session.
pub(crate) const INITIAL_EPOCH: i32 = 0;
/// The epoch of a request that closes its session.
pub(crate) const FINAL_EPOCH: i32 = -1;

/// The maximum number of sessions on this node.
const MAX_SESSIONS: usize = 10_000;
/// The maximum number of partitions in a session.
const MAX_PARTITIONS: usize = 10_000;

/// The group and the member of a session.
pub(crate) type SessionKey = (GroupId, MemberId);

/// The share sessions of all connections to this node.
#[derive(Debug, Default)]
pub(crate) struct ShareSessions {
    next_connection: AtomicU64,
    sessions: Mutex<HashMap<SessionKey, ShareSession>>,
}

#[derive(Debug)]
struct ShareSession {
    owner: Principal,
    /// The connection that opened the session.
    connection: u64,
    /// The epoch of the next request.
    next_epoch: i32,
    partitions: BTreeSet<PartitionKey>,
    /// The partitions from which the member has received records.
    used: BTreeSet<PartitionKey>,
    /// The last partition that had records. The next response starts after it, so that all
    /// partitions get their turn.
    last_served: Option<PartitionKey>,
}

impl ShareSessions {
    /// Returns an id for a new connection.
    pub(crate) fn connection_id(&self) -> u64 {
        self.next_connection.fetch_add(1, Ordering::Relaxed)
    }

    /// Opens a session. It replaces an earlier session of the member. Returns the partitions in
    /// which the member may hold records of the earlier session.
    ///
    /// # Errors
    /// Returns an error if there are too many sessions, if the session has too many partitions, or
    /// if the earlier session belongs to another user.
    pub(crate) fn open(
        &self,
        key: &SessionKey,
        user: &Principal,
        connection: u64,
        partitions: BTreeSet<PartitionKey>,
    ) -> Result<BTreeSet<PartitionKey>, ErrorCode> {
        let mut sessions = self.sessions.lock();
        if sessions.get(key).is_some_and(|it| it.owner != *user) {
            return Err(ErrorCode::GroupAuthorizationFailed);
        }
        let is_new = !sessions.contains_key(key);
        if partitions.len() > MAX_PARTITIONS || is_new && sessions.len() >= MAX_SESSIONS {
            return Err(ErrorCode::ShareSessionLimitReached);
        }
        let session = ShareSession {
            owner: user.clone(),
            connection,
            next_epoch: INITIAL_EPOCH + 1,
            partitions,
            used: BTreeSet::new(),
            last_served: None,
        };
        let replaced = sessions.insert(key.clone(), session);
        Ok(replaced.map(|session| session.used).unwrap_or_default())
    }

    /// Continues a session. Returns all of its partitions, in the order in which to serve them.
    ///
    /// # Errors
    /// Returns an error if the session does not exist, or if the request has the wrong epoch.
    pub(crate) fn advance(
        &self,
        key: &SessionKey,
        user: &Principal,
        epoch: i32,
        added: BTreeSet<PartitionKey>,
        forgotten: &BTreeSet<PartitionKey>,
    ) -> Result<Vec<PartitionKey>, ErrorCode> {
        let mut sessions = self.sessions.lock();
        let session = sessions.get_mut(key).filter(|it| it.owner == *user);
        let session = session.ok_or(ErrorCode::ShareSessionNotFound)?;
        if epoch != session.next_epoch {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        session.next_epoch = epoch.checked_add(1).unwrap_or(INITIAL_EPOCH + 1);
        session.partitions.extend(added);
        session.partitions.retain(|key| !forgotten.contains(key));
        if session.partitions.len() > MAX_PARTITIONS {
            return Err(ErrorCode::ShareSessionLimitReached);
        }
        Ok(session.partitions_in_rotation())
    }

    /// Records that the member received records of a partition.
    pub(crate) fn served(&self, key: &SessionKey, partition: PartitionKey) {
        if let Some(session) = self.sessions.lock().get_mut(key) {
            session.used.insert(partition);
            session.last_served = Some(partition);
        }
    }

    /// Closes a session. Returns the partitions in which the member may hold records.
    ///
    /// # Errors
    /// Returns an error if the session does not exist.
    pub(crate) fn close(
        &self,
        key: &SessionKey,
        user: &Principal,
    ) -> Result<BTreeSet<PartitionKey>, ErrorCode> {
        match self.sessions.lock().entry(key.clone()) {
            Entry::Occupied(entry) if entry.get().owner == *user => Ok(entry.remove().used),
            _ => Err(ErrorCode::ShareSessionNotFound),
        }
    }

    /// Closes all sessions that a connection opened. Returns them with the partitions in which
    /// their members may hold records.
    pub(crate) fn close_all(&self, connection: u64) -> Vec<(SessionKey, BTreeSet<PartitionKey>)> {
        let mut sessions = self.sessions.lock();
        let closed = sessions.extract_if(|_, session| session.connection == connection);
        closed.map(|(key, session)| (key, session.used)).collect()
    }
}

impl ShareSession {
    fn partitions_in_rotation(&self) -> Vec<PartitionKey> {
        match self.last_served {
            None => self.partitions.iter().copied().collect(),
            Some(last) => {
                let behind = self.partitions.range((Excluded(last), Unbounded));
                behind
                    .chain(self.partitions.range(..=last))
                    .copied()
                    .collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quipu_broker::api::{GroupId, MemberId};
    use quipu_model::{PartitionId, PartitionKey, TopicId, acl::Principal};

    use super::{SessionKey, ShareSessions};
    use crate::error::ErrorCode;

    fn user() -> Principal {
        Principal::user("ada").unwrap()
    }

    fn key() -> SessionKey {
        (GroupId::new("g").unwrap(), MemberId::new("m").unwrap())
    }

    fn partition(number: u32) -> PartitionKey {
        PartitionKey {
            topic: TopicId::from_bytes([7; 16]),
            partition: PartitionId::new(number),
        }
    }

    fn partitions(numbers: &[u32]) -> BTreeSet<PartitionKey> {
        numbers.iter().copied().map(partition).collect()
    }

    #[test]
    fn session_remembers_and_rotates_partitions() {
        let sessions = ShareSessions::default();
        sessions
            .open(&key(), &user(), 0, partitions(&[0, 1]))
            .unwrap();
        let advance = |epoch, added: &[u32], forgotten: &[u32]| {
            sessions.advance(
                &key(),
                &user(),
                epoch,
                partitions(added),
                &partitions(forgotten),
            )
        };
        assert_eq!(advance(1, &[2], &[]), Ok([0, 1, 2].map(partition).to_vec()));
        sessions.served(&key(), partition(1));
        assert_eq!(advance(2, &[], &[0]), Ok([2, 1].map(partition).to_vec()));
        assert_eq!(
            advance(2, &[], &[]),
            Err(ErrorCode::InvalidShareSessionEpoch)
        );
        assert_eq!(sessions.close(&key(), &user()), Ok(partitions(&[1])));
        assert_eq!(advance(3, &[], &[]), Err(ErrorCode::ShareSessionNotFound));
    }

    #[test]
    fn another_user_cannot_use_replace_or_close_a_session() {
        let (sessions, other) = (ShareSessions::default(), Principal::admin());
        sessions.open(&key(), &user(), 0, partitions(&[0])).unwrap();
        let advance = |user| sessions.advance(&key(), user, 1, partitions(&[]), &partitions(&[]));
        assert_eq!(advance(&other), Err(ErrorCode::ShareSessionNotFound));
        assert_eq!(
            sessions.close(&key(), &other),
            Err(ErrorCode::ShareSessionNotFound)
        );
        assert_eq!(
            sessions.open(&key(), &other, 1, partitions(&[])),
            Err(ErrorCode::GroupAuthorizationFailed)
        );
        assert_eq!(advance(&user()), Ok(vec![partition(0)]));
    }

    #[test]
    fn replaced_session_does_not_end_the_next_one() {
        let sessions = ShareSessions::default();
        let (first, second) = (sessions.connection_id(), sessions.connection_id());
        sessions
            .open(&key(), &user(), first, partitions(&[0]))
            .unwrap();
        sessions.served(&key(), partition(0));
        let replaced = sessions.open(&key(), &user(), second, partitions(&[0]));
        assert_eq!(replaced, Ok(partitions(&[0])));
        assert!(sessions.close_all(first).is_empty());
        assert_eq!(sessions.close_all(second), [(key(), BTreeSet::new())]);
        assert_eq!(
            sessions.close(&key(), &user()),
            Err(ErrorCode::ShareSessionNotFound)
        );
    }
}

//! The sessions of group members: open connections that receive notifications.

use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use quipu_coordinator::{
    Now,
    group::{Effects, GroupCoordinator, GroupError, GroupId, Join, MemberId, MemberNotification},
};
use quipu_metadata::BrokerError;
use quipu_model::PartitionKey;
use tokio::sync::watch;

use crate::{
    coordinators::{CoordinatorHandle, NotificationHandler},
    newcomers::Applicant,
};

/// The id of a session, and its latest notification.
type OpenSession = (u64, watch::Sender<Option<MemberNotification>>);

/// The open sessions of the members of a coordinator's groups.
#[derive(Default)]
pub(super) struct Sessions {
    open: Mutex<HashMap<(GroupId, MemberId), OpenSession>>,
    next_id: AtomicU64,
}

impl NotificationHandler<(GroupId, MemberId, MemberNotification)> for Sessions {
    fn notify(&self, (group, member, notification): (GroupId, MemberId, MemberNotification)) {
        if let Some((_, sender)) = self.open.lock().get(&(group, member)) {
            sender.send_replace(Some(notification));
        }
    }

    fn coordinator_stopped(&self) {
        self.open.lock().clear();
    }
}

/// A member's connection to its coordinator. It ends when the same member opens another one, or
/// when the coordinator stops.
pub struct MemberSession {
    coordinator: Arc<CoordinatorHandle<GroupCoordinator>>,
    sessions: Arc<Sessions>,
    member: (GroupId, MemberId),
    id: u64,
    notifications: watch::Receiver<Option<MemberNotification>>,
}

impl MemberSession {
    /// Opens the session of a member.
    ///
    /// # Errors
    /// Returns an error if this node does not coordinate the groups of the partition.
    pub(super) fn open(
        coordinator: Arc<CoordinatorHandle<GroupCoordinator>>,
        sessions: Arc<Sessions>,
        group: &GroupId,
        member: &MemberId,
    ) -> Result<Self, BrokerError> {
        let member = (group.clone(), member.clone());
        let id = sessions.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, notifications) = watch::channel(None);
        coordinator.while_active(|| {
            sessions.open.lock().insert(member.clone(), (id, sender));
        })?;
        Ok(Self {
            coordinator,
            sessions,
            member,
            id,
            notifications,
        })
    }

    /// Waits for the next notification. Skips older ones, because each contains the complete state.
    /// Returns `None` if the session has ended.
    pub async fn notification(&mut self) -> Option<MemberNotification> {
        loop {
            self.notifications.changed().await.ok()?;
            let notification = self.notifications.borrow_and_update().clone();
            if notification.is_some() {
                return notification;
            }
        }
    }

    /// Adds the member to its group, or changes its subscription.
    ///
    /// # Errors
    /// Returns an error if the coordinator rejects the request or has stopped.
    pub async fn join(&self, join: Join, applicant: Applicant) -> Result<(), BrokerError> {
        if join.member != self.member.1 {
            return Err(GroupError::Invalid("a session has only one member".to_owned()).into());
        }
        let result = self.call(move |groups, group, _, now, effects| {
            applicant.admit_group(groups, group)?;
            groups.join(now, group, join, effects)
        });
        Ok(result.await??)
    }

    /// Restarts the member's session timeout.
    ///
    /// # Errors
    /// Returns an error if the coordinator rejects the request or has stopped.
    pub async fn heartbeat(&self) -> Result<(), BrokerError> {
        let result =
            self.call(|groups, group, member, now, _| groups.heartbeat(now, group, member));
        Ok(result.await??)
    }

    /// Confirms that the member has stopped reading partitions that were revoked in `epoch`.
    ///
    /// # Errors
    /// Returns an error if the coordinator rejects the request or has stopped.
    pub async fn release(
        &self,
        epoch: u64,
        partitions: Vec<PartitionKey>,
    ) -> Result<(), BrokerError> {
        let result = self.call(move |groups, group, member, now, effects| {
            groups.release(now, group, (member, epoch), &partitions, effects)
        });
        Ok(result.await??)
    }

    /// Removes the member from its group.
    ///
    /// # Errors
    /// Returns an error if the coordinator rejects the request or has stopped.
    pub async fn leave(self) -> Result<(), BrokerError> {
        let result = self
            .call(|groups, group, member, now, effects| groups.leave(now, group, member, effects));
        Ok(result.await??)
    }

    /// Applies an event to the member's group.
    ///
    /// # Errors
    /// Returns an error if the coordinator has stopped or could not store the records of the event.
    async fn call<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut GroupCoordinator, &GroupId, &MemberId, Now, &mut Effects) -> T
        + Send
        + 'static,
    ) -> Result<T, BrokerError> {
        let (group, member) = self.member.clone();
        let calling = self.coordinator.call(move |coordinator, now, effects| {
            event(coordinator, &group, &member, now, effects)
        });
        calling.await
    }
}

impl fmt::Debug for MemberSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MemberSession").field(&self.member).finish()
    }
}

impl Drop for MemberSession {
    fn drop(&mut self) {
        let mut sessions = self.sessions.open.lock();
        let open = sessions.get(&self.member);
        if open.is_some_and(|(id, _)| *id == self.id) {
            sessions.remove(&self.member);
        }
    }
}

//! Members that use `ConsumerGroupHeartbeat`. They report changes in their heartbeats and receive
//! their assignment in the responses.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quipu_model::{PartitionKey, TopicName};

use super::{Changes, ConsumerGroup, EventContext, Member, MemberSpec};
use crate::{
    group::names::{GroupError, MemberId},
    topics::Subscriber,
};

/// A `ConsumerGroupHeartbeat` request. A field that is `None` has not changed.
#[derive(Clone, Debug)]
pub struct ConsumerHeartbeat {
    pub member: MemberId,
    /// The member epoch from the last response. 0 if the member joins and owns no partitions.
    pub epoch: u64,
    pub instance: Option<Box<str>>,
    pub client: Box<str>,
    pub client_host: Box<str>,
    /// Replaces [`MemberSpec::subscriber`], even if it is `None`.
    pub subscriber: Option<Subscriber>,
    pub rack: Option<Box<str>>,
    /// Kafka's members cannot choose it.
    pub session_timeout: Option<Duration>,
    pub rebalance_timeout: Option<Duration>,
    pub topics: Option<BTreeSet<Box<str>>>,
    /// A regular expression for topic names. An empty string removes it.
    pub pattern: Option<Box<str>>,
    pub assignor: Option<Box<str>>,
    /// The partitions that the member owns.
    pub owned: Option<BTreeSet<PartitionKey>>,
}

/// The response to a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerHeartbeatResponse {
    pub epoch: u64,
    pub interval: Duration,
    /// The partitions that the member must own. `None` if they have not changed since the epoch in
    /// the request.
    pub assignment: Option<Vec<PartitionKey>>,
}

impl ConsumerHeartbeat {
    /// Returns whether the heartbeat contains all fields. Members send a full heartbeat if they may
    /// have missed a response.
    fn is_full(&self) -> bool {
        let subscribes = self.topics.is_some() || self.pattern.is_some();
        self.epoch == 0 || (self.rebalance_timeout.is_some() && subscribes && self.owned.is_some())
    }

    /// Returns the member's specification after this heartbeat.
    fn spec(&self, before: Option<&MemberSpec>) -> Result<MemberSpec, GroupError> {
        let mut spec = before.cloned().unwrap_or_else(MemberSpec::for_heartbeats);
        if self.epoch == 0 {
            spec.instance = self.instance.clone();
            spec.client = self.client.clone();
            spec.client_host = self.client_host.clone();
        }
        spec.subscriber.clone_from(&self.subscriber);
        if let Some(rack) = &self.rack {
            spec.rack = rack.clone();
        }
        spec.session_timeout = self.session_timeout.unwrap_or(spec.session_timeout);
        if let Some(timeout) = self.rebalance_timeout {
            let (min, max) = (MemberSpec::MIN_TIMEOUT, MemberSpec::MAX_TIMEOUT);
            spec.rebalance_timeout = timeout.clamp(min, max);
        }
        if let Some(topics) = &self.topics {
            // An invalid topic name is treated like the name of a topic that does not exist.
            let named = topics.iter().filter(|name| TopicName::new(name).is_ok());
            spec.topics = Arc::new(named.cloned().collect());
        }
        if let Some(pattern) = &self.pattern {
            spec.pattern = Some(pattern.clone()).filter(|pattern| !pattern.is_empty());
        }
        if let Some(assignor) = &self.assignor {
            spec.assignor = assignor.parse()?;
        }
        Ok(spec)
    }
}

impl ConsumerGroup {
    /// A member that waits for the next assignment returns this long after it is due.
    const ASSIGNMENT_BACKOFF: Duration = Duration::from_millis(100);

    /// Processes a heartbeat. `limit_check` is an error if the coordinator has no room for a new
    /// member.
    ///
    /// # Errors
    /// Returns an error if the member is unknown, if its epoch is wrong, or if the request is
    /// invalid.
    pub(in crate::group) fn consumer_heartbeat(
        &mut self,
        context: &mut EventContext<'_>,
        limit_check: Result<(), GroupError>,
        heartbeat: &ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatResponse, GroupError> {
        match heartbeat.epoch {
            0 => self.check_join(heartbeat)?,
            _ => self.check_member_epoch(heartbeat)?,
        }
        let id = &heartbeat.member;
        let before = self.members.get(id).map(|member| &member.spec);
        let spec = heartbeat.spec(before)?;
        let needs_rebalance = heartbeat.epoch == 0 || before != Some(&spec);
        let subscription = match needs_rebalance {
            true => Some(limit_check.and_then(|()| self.admit(context, id, &spec))?),
            false => None,
        };
        let mut changes = Changes {
            responds_to: Some((id.clone(), heartbeat.epoch)),
            ..Changes::default()
        };
        if heartbeat.epoch == 0 {
            self.join_as_new(context, id, &spec, &mut changes);
            changes.notified.insert(id.clone());
        }
        let Some(member) = self.members.get_mut(id) else {
            return Err(GroupError::UnknownMember(id.clone()));
        };
        member.expires = context.now.elapsed + member.spec.session_timeout;
        let heartbeat_state = member.heartbeat_state.get_or_insert_default();
        heartbeat_state.away = false;
        let released_partitions = released_partitions(member, heartbeat);
        let mut interval = member.spec.heartbeat_interval();
        if let Some(subscription) = subscription {
            self.update(context.now, id, spec, subscription, &mut changes);
        }
        self.release_partitions(id, &released_partitions, &mut changes);
        match needs_rebalance {
            true => self.rebalance(context, changes),
            false => {
                self.grant(&released_partitions, &mut changes);
                self.publish_changes(context, changes);
            }
        }
        if needs_rebalance && self.is_target_outdated {
            let wait = self.next_assignment.saturating_sub(context.now.elapsed);
            interval = interval.min(wait + Self::ASSIGNMENT_BACKOFF);
        }
        let member = self.members.get(id);
        let member = member.ok_or_else(|| GroupError::UnknownMember(id.clone()))?;
        let epoch = member
            .heartbeat_state
            .map_or(0, |heartbeat_state| heartbeat_state.epoch);
        Ok(ConsumerHeartbeatResponse {
            epoch,
            interval,
            assignment: (heartbeat.is_full() || heartbeat.epoch != epoch)
                .then(|| member.retained_partitions()),
        })
    }

    /// Removes a member. If it leaves temporarily, its partitions are kept for its instance id.
    ///
    /// # Errors
    /// Returns an error if the member is unknown, or if it leaves temporarily without an instance
    /// id.
    pub(in crate::group) fn consumer_leave(
        &mut self,
        context: &mut EventContext<'_>,
        id: &MemberId,
        instance: Option<&str>,
        is_temporary: bool,
    ) -> Result<(), GroupError> {
        let known = self.identify(id, instance)?;
        if !is_temporary {
            return self.leave(context, id);
        }
        if known.spec.instance.is_none() {
            return Err(GroupError::Invalid(
                "only a member with an instance id can leave temporarily".to_owned(),
            ));
        }
        let mut changes = Changes::default();
        self.reset_member(id, &mut changes);
        if let Some(member) = self.members.get_mut(id) {
            let heartbeat_state = member.heartbeat_state.get_or_insert_default();
            heartbeat_state.away = true;
            member.expires = context.now.elapsed + member.spec.session_timeout;
        }
        self.rebalance(context, changes);
        Ok(())
    }

    /// Checks the epoch that a member gives. The previous epoch is valid too, because the last
    /// response may have been lost.
    ///
    /// # Errors
    /// Returns an error if the member is unknown, if it left temporarily, or if it has another
    /// epoch.
    pub(in crate::group) fn check_epoch(
        &self,
        id: &MemberId,
        epoch: u64,
    ) -> Result<(), GroupError> {
        let member = self.members.get(id).filter(|member| !member.fenced);
        let member = member.ok_or_else(|| GroupError::UnknownMember(id.clone()))?;
        match member.heartbeat_state {
            Some(heartbeat_state)
                if heartbeat_state.away
                    || (heartbeat_state.epoch != epoch
                        && heartbeat_state.previous_epoch != epoch) =>
            {
                Err(GroupError::EpochMismatch {
                    given: epoch,
                    known: heartbeat_state.epoch,
                })
            }
            _ => Ok(()),
        }
    }

    /// Finds a member that uses heartbeats.
    ///
    /// # Errors
    /// Returns an error if there is no such member, or if its instance id belongs to another
    /// member.
    fn identify(&self, id: &MemberId, instance: Option<&str>) -> Result<&Member, GroupError> {
        let known = self.members.get(id);
        let known = known.filter(|member| member.heartbeat_state.is_some());
        match (known, instance) {
            (Some(known), None) => Ok(known),
            (Some(known), Some(_)) if known.spec.instance.as_deref() == instance => Ok(known),
            (_, Some(instance)) if self.static_member(instance).is_some() => {
                Err(GroupError::FencedInstance(instance.into()))
            }
            _ => Err(GroupError::UnknownMember(id.clone())),
        }
    }

    /// Checks whether a member may join.
    ///
    /// # Errors
    /// Returns an error if its instance id belongs to a member that has not left temporarily, or if
    /// its member id belongs to a member with a session.
    fn check_join(&self, heartbeat: &ConsumerHeartbeat) -> Result<(), GroupError> {
        let away = |id: &MemberId| {
            let heartbeat_state = self
                .members
                .get(id)
                .and_then(|member| member.heartbeat_state);
            heartbeat_state.is_some_and(|heartbeat_state| heartbeat_state.away)
        };
        let static_member = heartbeat
            .instance
            .as_deref()
            .and_then(|it| self.static_member(it));
        if let (Some(static_member), Some(instance)) = (static_member, &heartbeat.instance)
            && *static_member != heartbeat.member
            && !away(static_member)
        {
            return Err(GroupError::UnreleasedInstance(instance.clone()));
        }
        match self.members.get(&heartbeat.member) {
            Some(member) if member.heartbeat_state.is_none() => Err(GroupError::Invalid(format!(
                "member {} has a session and cannot use heartbeat requests",
                heartbeat.member
            ))),
            _ => Ok(()),
        }
    }

    /// Checks the epoch in a heartbeat. The previous epoch is valid only if the heartbeat lists the
    /// member's partitions and the member still owns all of them. In that case, the last response
    /// was lost.
    ///
    /// # Errors
    /// Returns an error if the member is unknown or has another epoch.
    fn check_member_epoch(&self, heartbeat: &ConsumerHeartbeat) -> Result<(), GroupError> {
        let member = self.identify(&heartbeat.member, heartbeat.instance.as_deref())?;
        self.check_epoch(&heartbeat.member, heartbeat.epoch)?;
        let heartbeat_state = member.heartbeat_state.unwrap_or_default();
        let holds = |partition: &PartitionKey| member.owned.contains_key(partition);
        let lost = || {
            let owned = heartbeat.owned.as_ref();
            owned.is_some_and(|owned| owned.iter().all(holds))
        };
        match heartbeat_state.epoch == heartbeat.epoch || lost() {
            true => Ok(()),
            false => Err(GroupError::EpochMismatch {
                given: heartbeat.epoch,
                known: heartbeat_state.epoch,
            }),
        }
    }
}

/// Returns the revoked partitions that the member does not own any more, either because it has
/// released them or because it never received them.
fn released_partitions(member: &Member, heartbeat: &ConsumerHeartbeat) -> Vec<PartitionKey> {
    let Some(owned) = &heartbeat.owned else {
        return Vec::new();
    };
    let revoking = member.revoking.iter();
    let released_partitions = revoking.filter(|(partition, revocation)| {
        let since = member.owned.get(*partition);
        let unannounced = since.is_some_and(|since| *since > heartbeat.epoch);
        unannounced || (revocation.revoked_epoch <= heartbeat.epoch && !owned.contains(*partition))
    });
    released_partitions
        .map(|(partition, _)| *partition)
        .collect()
}

#[cfg(test)]
mod tests;

//! Groups that use Kafka's classic protocol: the members assign the partitions themselves.
//!
//! In each generation, all members join with the protocols that they support. The coordinator
//! selects a common protocol and a group leader, which receives the metadata of all members. Then
//! the members sync: the leader sends all assignments, and each member receives its own. A change
//! of the members starts the next generation, which the others learn from their next heartbeat. A
//! generation is stored once it has assignments. A failover restarts an unfinished rebalance.

mod census;
mod check;
mod consumer_protocol;
mod leave;
mod member;
mod replay;
mod request;
mod sync;
mod view;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use self::{
    census::Census,
    member::{Member, PendingRequest},
};
pub use self::{
    member::{ClassicJoin, Protocol},
    request::{ClassicMember, ClassicSync},
    view::{ClassicDescription, ClassicMemberView},
};
use super::{
    event::{EventContext, Joined, JoinedMember, Reply, Synced},
    names::{GroupError, MemberId},
    records::{GroupRecord, StoredClassicMember},
};
use crate::{Now, RequestId};

#[derive(Clone, Copy, Debug)]
enum Phase {
    /// The group has no members. Some clients may have received a member id without joining yet.
    Empty,
    /// The group waits for its members to join or rejoin.
    PreparingRebalance {
        deadline: Duration,
        initial_delay: Option<InitialRebalanceDelay>,
    },
    /// The group waits for the leader's assignments and for `SyncGroup` requests.
    CompletingRebalance { deadline: Duration },
    /// All members have an assignment. Some may not have requested it yet.
    Stable { deadline: Duration },
}

/// The delay of the first rebalance, so that members that start together form one generation.
#[derive(Clone, Copy, Debug)]
struct InitialRebalanceDelay {
    until: Duration,
    /// Whether a member joined since the last check.
    has_new_members: bool,
}

#[derive(Debug)]
pub(super) struct ClassicGroup {
    generation: u64,
    protocol_type: Box<str>,
    protocol: Box<str>,
    leader: Option<MemberId>,
    members: BTreeMap<MemberId, Member>,
    census: Census,
    /// The member ids that were issued but have not joined, with the time at which they expire.
    pending_members: BTreeMap<MemberId, Duration>,
    phase: Phase,
    /// Nothing times out before this time.
    first_timeout: Option<Duration>,
    /// The members that have a stored record.
    stored: BTreeSet<MemberId>,
    /// Whether the group's stored record is out of date.
    dirty: bool,
}

impl ClassicGroup {
    /// The size of the largest `SyncGroup` request.
    const MAX_ASSIGNMENT_BYTES: usize = 4 << 20;
    /// How long the first rebalance waits. The wait is repeated as long as new members join.
    const INITIAL_REBALANCE_DELAY: Duration = Duration::from_millis(500);

    pub(super) fn new(generation: u64) -> Self {
        Self {
            generation,
            protocol_type: "".into(),
            protocol: "".into(),
            leader: None,
            members: BTreeMap::new(),
            census: Census::default(),
            pending_members: BTreeMap::new(),
            phase: Phase::Empty,
            first_timeout: None,
            stored: BTreeSet::new(),
            dirty: false,
        }
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the generation id of the protocol, which has 31 bits.
    fn generation_id(&self) -> i32 {
        (self.generation & 0x7fff_ffff) as i32
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns whether the group has neither members nor pending member ids.
    pub(super) fn is_unused(&self) -> bool {
        self.members.is_empty() && self.pending_members.is_empty()
    }

    /// Returns the approximate memory of the members, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.census.bytes + 512 * self.pending_members.len()
    }

    pub(super) fn state(&self) -> &'static str {
        match self.phase {
            Phase::Empty => "EMPTY",
            Phase::PreparingRebalance { .. } => "PREPARING_REBALANCE",
            Phase::CompletingRebalance { .. } => "COMPLETING_REBALANCE",
            Phase::Stable { .. } => "STABLE",
        }
    }

    pub(super) fn protocol_type(&self) -> &str {
        &self.protocol_type
    }

    pub(super) fn protocol(&self) -> &str {
        &self.protocol
    }

    pub(super) fn leader(&self) -> Option<&MemberId> {
        self.leader.as_ref()
    }

    /// Returns whether the group's stored record is out of date, and resets the flag.
    pub(super) fn take_dirty(&mut self) -> bool {
        std::mem::take(&mut self.dirty)
    }

    /// Returns the time at which [`ClassicGroup::tick`] is due.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.first_timeout
    }

    /// Processes a `JoinGroup` request. The reply may follow later.
    ///
    /// # Errors
    /// Returns the error with which the caller must reply instead.
    pub(super) fn join(
        &mut self,
        context: &mut EventContext<'_>,
        request_id: RequestId,
        join: ClassicJoin,
    ) -> Result<(), GroupError> {
        join.check()?;
        let static_member = join
            .instance
            .as_deref()
            .and_then(|it| self.static_member(it));
        let known = join.member.as_ref().or(static_member.as_ref());
        self.check_protocols(known, &join)?;
        let known = known.and_then(|id| self.members.get(id));
        self.check_metadata(context, known, &join)?;
        match (&join.member, static_member) {
            (None, Some(static_member)) => self.replace(context, request_id, &static_member, join),
            (None, None) => {
                context.check_further_member(self.members.len() + self.pending_members.len())?;
                let id = join.new_member_id.clone();
                if join.requires_known_member_id && join.instance.is_none() {
                    let until = context.now.elapsed + join.session_timeout;
                    self.pending_members.insert(id.clone(), until);
                    self.first_timeout = self.first_timeout.into_iter().chain([until]).min();
                    return Err(GroupError::MemberIdRequired(id));
                }
                self.add(context, request_id, id, join);
            }
            (Some(id), None) if self.pending_members.remove(id).is_some() => {
                self.add(context, request_id, id.clone(), join);
            }
            (Some(id), _) => {
                let id = id.clone();
                self.check_identity(&id, join.instance.as_deref())?;
                self.rejoin(context, request_id, &id, join);
            }
        }
        Ok(())
    }

    fn add(
        &mut self,
        context: &mut EventContext<'_>,
        request_id: RequestId,
        id: MemberId,
        join: ClassicJoin,
    ) {
        self.protocol_type = join.protocol_type.clone();
        let member = Member::new(join, request_id);
        self.census.add(&member);
        self.members.insert(id, member);
        if let Phase::PreparingRebalance {
            initial_delay: Some(initial_delay),
            ..
        } = &mut self.phase
        {
            initial_delay.has_new_members = true;
        }
        self.rebalance(context);
    }

    fn rejoin(
        &mut self,
        context: &mut EventContext<'_>,
        request_id: RequestId,
        id: &MemberId,
        join: ClassicJoin,
    ) {
        let leads = self.leader.as_ref() == Some(id);
        let Some(member) = self.members.get_mut(id) else {
            return;
        };
        let same = member.protocols == join.protocols;
        let in_place = match self.phase {
            // The member repeats its request because the response was lost.
            Phase::CompletingRebalance { .. } => same,
            // If the leader rejoins, it wants to compute new assignments.
            Phase::Stable { .. } => same && !leads,
            Phase::PreparingRebalance { .. } | Phase::Empty => false,
        };
        if in_place {
            member.renew(context.now.elapsed);
            let leader = self.leader.clone().unwrap_or_else(|| id.clone());
            let joined = self.joined(id, leader);
            context.effects.reply(request_id, Reply::Joined(joined));
            return;
        }
        let old = member.pending_request.take();
        self.protocol_type = join.protocol_type.clone();
        self.census.remove(member);
        member.update(join, request_id);
        self.census.add(member);
        reject(context, old, GroupError::RebalanceInProgress);
        self.rebalance(context);
    }

    /// Replaces a member by a new one with the same instance id.
    fn replace(
        &mut self,
        context: &mut EventContext<'_>,
        request_id: RequestId,
        static_member: &MemberId,
        join: ClassicJoin,
    ) {
        let Some(mut member) = self.members.remove(static_member) else {
            return;
        };
        let instance = member.instance.clone().unwrap_or_default();
        reject(
            context,
            member.pending_request.take(),
            GroupError::FencedInstance(instance),
        );
        let (id, may_skip) = (join.new_member_id.clone(), join.supports_skip_assignment);
        tracing::debug!(group = %context.group, member = %id, previous_member = %static_member, "a member replaced another one with the same instance id");
        self.protocol_type = join.protocol_type.clone();
        self.census.remove(&member);
        member.update(join, request_id);
        self.census.add(&member);
        self.members.insert(id.clone(), member);
        let led = self.leader.as_ref() == Some(static_member);
        if led {
            self.leader = Some(id.clone());
        }
        let stays =
            matches!(self.phase, Phase::Stable { .. }) && self.select_protocol() == self.protocol;
        if !stays {
            self.rebalance(context);
            return;
        }
        if let Some(member) = self.members.get_mut(&id) {
            member.pending_request = None;
            member.renew(context.now.elapsed);
        }
        // If the client does not support `skip_assignment`, name another member as the leader, so
        // that the client computes no assignments.
        let leader = match led && !may_skip {
            true => static_member.clone(),
            false => self.leader.clone().unwrap_or_else(|| static_member.clone()),
        };
        let joined = Joined {
            skip_assignment: leader == id,
            ..self.joined(&id, leader)
        };
        context.effects.reply(request_id, Reply::Joined(joined));
        self.store(context);
    }

    fn joined(&self, id: &MemberId, leader: MemberId) -> Joined {
        let mut members = Vec::new();
        if leader == *id {
            members.extend(self.members.iter().map(|(id, member)| JoinedMember {
                id: id.clone(),
                instance: member.instance.clone(),
                metadata: member.metadata(&self.protocol),
            }));
        }
        Joined {
            generation: self.generation_id(),
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader,
            member: id.clone(),
            skip_assignment: false,
            members,
        }
    }

    fn rebalance(&mut self, context: &mut EventContext<'_>) {
        let now = context.now.elapsed;
        match self.phase {
            Phase::PreparingRebalance { .. } => {}
            Phase::Empty => {
                let initial_delay = Some(InitialRebalanceDelay {
                    until: now + Self::INITIAL_REBALANCE_DELAY,
                    has_new_members: false,
                });
                let deadline = now + self.rebalance_timeout();
                self.phase = Phase::PreparingRebalance {
                    deadline,
                    initial_delay,
                };
            }
            Phase::CompletingRebalance { .. } | Phase::Stable { .. } => {
                for member in self.members.values_mut() {
                    if let Some(PendingRequest::Sync(_)) = member.pending_request {
                        reject(
                            context,
                            member.pending_request.take(),
                            GroupError::RebalanceInProgress,
                        );
                        member.renew(now);
                    }
                }
                let deadline = now + self.rebalance_timeout();
                let initial_delay = None;
                self.phase = Phase::PreparingRebalance {
                    deadline,
                    initial_delay,
                };
            }
        }
        self.begin_generation_if_ready(context);
    }

    fn begin_generation_if_ready(&mut self, context: &mut EventContext<'_>) {
        let Phase::PreparingRebalance { initial_delay, .. } = self.phase else {
            return;
        };
        let all = initial_delay.is_none()
            && self.pending_members.is_empty()
            && self.members.values().all(Member::has_joined);
        if all || self.members.is_empty() {
            self.begin_generation(context);
        }
    }

    fn begin_generation(&mut self, context: &mut EventContext<'_>) {
        let now = context.now.elapsed;
        // Static members stay until their session expires.
        self.members.retain(|id, member| {
            let stays = member.has_joined() || member.instance.is_some();
            if !stays {
                self.census.remove(member);
                tracing::info!(group = %context.group, member = %id, "a member did not join again in time");
            }
            stays
        });
        if self.members.is_empty() {
            self.become_empty(context);
            return;
        }
        let deadline = now + self.rebalance_timeout();
        let mut joined = self
            .members
            .iter()
            .filter(|(_, member)| member.has_joined());
        let Some(first) = joined.next().map(|(id, _)| id.clone()) else {
            let initial_delay = None;
            self.phase = Phase::PreparingRebalance {
                deadline,
                initial_delay,
            };
            return;
        };
        let leader = self.leader.take();
        let leader = leader.filter(|id| self.members.get(id).is_some_and(Member::has_joined));
        let leader = leader.unwrap_or(first);
        self.leader = Some(leader.clone());
        self.generation += 1;
        let protocol = self.select_protocol();
        let has_same_protocol = protocol == self.protocol;
        self.protocol = protocol;
        self.phase = Phase::CompletingRebalance { deadline };
        let mut answers = Vec::new();
        for (id, member) in &mut self.members {
            member.synced = false;
            member.is_stored &= has_same_protocol;
            if let Some(PendingRequest::Join(request_id)) = member.pending_request.take() {
                member.renew(now);
                answers.push((request_id, id.clone()));
            }
        }
        tracing::debug!(group = %context.group, generation = self.generation, members = self.members.len(), "a generation begins");
        for (request_id, id) in answers {
            let joined = self.joined(&id, leader.clone());
            context.effects.reply(request_id, Reply::Joined(joined));
        }
    }

    fn become_empty(&mut self, context: &mut EventContext<'_>) {
        self.generation += 1;
        self.phase = Phase::Empty;
        self.leader = None;
        self.store(context);
    }

    /// Processes a heartbeat. Returns an error if the member is not in this generation or must
    /// rejoin.
    pub(super) fn heartbeat(&mut self, now: Now, member: &ClassicMember) -> Result<(), GroupError> {
        self.check_member(member)?;
        self.renew(now, &member.id);
        match self.phase {
            Phase::PreparingRebalance { .. } => Err(GroupError::RebalanceInProgress),
            _ => Ok(()),
        }
    }

    /// Extends a member's session. Returns an error if the member may not commit offsets now.
    pub(super) fn check_commit(
        &mut self,
        now: Now,
        member: &ClassicMember,
    ) -> Result<(), GroupError> {
        self.check_member(member)?;
        if let Phase::CompletingRebalance { .. } = self.phase {
            return Err(GroupError::RebalanceInProgress);
        }
        self.renew(now, &member.id);
        Ok(())
    }

    /// Returns the protocol that most members prefer among those that all support.
    fn select_protocol(&self) -> Box<str> {
        let supported_by_all = |name: &str| self.census.supporters(name) == self.members.len();
        let mut votes = BTreeMap::<&str, usize>::new();
        for member in self.members.values() {
            let mut protocols = member.protocols.iter();
            if let Some(best) = protocols.find(|protocol| supported_by_all(&protocol.name)) {
                *votes.entry(&best.name).or_default() += 1;
            }
        }
        let max = votes.values().max().copied();
        let chosen = votes.into_iter().find(|(_, votes)| Some(*votes) == max);
        chosen.map_or_else(Box::default, |(name, _)| name.into())
    }

    fn rebalance_timeout(&self) -> Duration {
        let timeouts = self.members.values().map(|member| member.rebalance_timeout);
        timeouts.max().unwrap_or_default()
    }

    /// Stores the members that differ from their records.
    fn store(&mut self, context: &mut EventContext<'_>) {
        let mut stored = |member: &MemberId, value| {
            let (group, member) = (context.group.clone(), member.clone());
            context.effects.records.push(match value {
                None => GroupRecord::Member {
                    group,
                    member,
                    value: None,
                },
                Some(value) => GroupRecord::ClassicMember {
                    group,
                    member,
                    value,
                },
            });
        };
        for gone in self
            .stored
            .iter()
            .filter(|id| !self.members.contains_key(id))
        {
            stored(gone, None);
        }
        for (id, member) in &mut self.members {
            if std::mem::replace(&mut member.is_stored, true) && self.stored.contains(id) {
                continue;
            }
            let value = StoredClassicMember {
                instance: member.instance.clone(),
                client: member.client.clone(),
                client_host: member.client_host.clone(),
                session_timeout: member.session_timeout,
                rebalance_timeout: member.rebalance_timeout,
                metadata: member.metadata(&self.protocol),
                assignment: member.assignment.clone(),
            };
            stored(id, Some(value));
        }
        self.stored = self.members.keys().cloned().collect();
        self.dirty = true;
    }
}

fn reject(
    context: &mut EventContext<'_>,
    pending_request: Option<PendingRequest>,
    error: GroupError,
) {
    if let Some(PendingRequest::Join(request_id) | PendingRequest::Sync(request_id)) =
        pending_request
    {
        context.effects.reply(request_id, Reply::Refused(error));
    }
}

#[cfg(test)]
mod tests;

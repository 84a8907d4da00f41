//! Removal of members, and timeouts.

use super::*;

impl ClassicGroup {
    /// Removes a member, given its member id, its instance id, or both.
    ///
    /// # Errors
    /// Returns an error if the member is unknown.
    pub(in crate::group) fn leave(
        &mut self,
        context: &mut EventContext<'_>,
        id: Option<&MemberId>,
        instance: Option<&str>,
    ) -> Result<(), GroupError> {
        let id = match (id, instance) {
            (Some(id), _) if self.pending_members.remove(id).is_some() => {
                self.begin_generation_if_ready(context);
                return Ok(());
            }
            (Some(id), instance) => {
                self.check_identity(id, instance)?;
                id.clone()
            }
            (None, instance) => {
                let instance = instance.unwrap_or_default();
                let static_member = self.static_member(instance);
                static_member.ok_or_else(|| GroupError::UnknownInstance(instance.into()))?
            }
        };
        self.remove(context, &id);
        self.rebalance_after_removal(context);
        Ok(())
    }

    pub(super) fn remove(&mut self, context: &mut EventContext<'_>, id: &MemberId) {
        if let Some(member) = self.members.remove(id) {
            self.census.remove(&member);
            reject(
                context,
                member.pending_request,
                GroupError::UnknownMember(id.clone()),
            );
        }
        if self.leader.as_ref() == Some(id) {
            self.leader = None;
        }
    }

    /// Continues the rebalance, or starts one, after members were removed.
    pub(super) fn rebalance_after_removal(&mut self, context: &mut EventContext<'_>) {
        match self.phase {
            Phase::Empty => {}
            Phase::PreparingRebalance { .. } => self.begin_generation_if_ready(context),
            Phase::CompletingRebalance { .. } | Phase::Stable { .. } => self.rebalance(context),
        }
    }

    /// Processes all timeouts that have expired by `heard_until`.
    pub(in crate::group) fn tick(&mut self, context: &mut EventContext<'_>, heard_until: Duration) {
        self.pending_members.retain(|_, until| *until > heard_until);
        let unsynced = match self.phase {
            Phase::CompletingRebalance { deadline } | Phase::Stable { deadline } => {
                deadline <= heard_until
            }
            Phase::Empty | Phase::PreparingRebalance { .. } => false,
        };
        let late = |member: &Member| {
            (member.pending_request.is_none() && member.expires <= heard_until)
                || (unsynced && !member.synced)
        };
        let late = self.members.iter().filter(|(_, member)| late(member));
        let late: Vec<MemberId> = late.map(|(id, _)| id.clone()).collect();
        for id in &late {
            tracing::info!(group = %context.group, member = %id, "a member timed out");
            self.remove(context, id);
        }
        if late.is_empty() {
            self.begin_generation_if_ready(context);
        } else {
            self.rebalance_after_removal(context);
        }
        self.check_join_deadline(context, heard_until);
        self.first_timeout = self.find_first_timeout();
    }

    fn find_first_timeout(&self) -> Option<Duration> {
        let members = self.members.values();
        let silent = members.filter(|member| member.pending_request.is_none());
        let silent = silent.map(|member| member.expires);
        let sync = match self.phase {
            Phase::Stable { deadline } if self.members.values().any(|it| !it.synced) => {
                Some(deadline)
            }
            _ => None,
        };
        let pending_members = self.pending_members.values().copied();
        silent.chain(pending_members).chain(sync).min()
    }

    /// Follows each event. It may have started a phase, or the session of any member.
    pub(in crate::group) fn expect_timeouts(&mut self, now: Duration) {
        let phase = match self.phase {
            // A stable group keeps the deadline of the phase before it.
            Phase::Empty | Phase::Stable { .. } => None,
            Phase::PreparingRebalance {
                deadline,
                initial_delay,
            } => Some(initial_delay.map_or(deadline, |it| it.until.min(deadline))),
            Phase::CompletingRebalance { deadline } => Some(deadline),
        };
        let session = self.census.shortest_session_timeout().map(|it| now + it);
        let timeouts = [self.first_timeout, phase, session].into_iter();
        self.first_timeout = timeouts.flatten().min();
    }

    /// Ends the join phase when its deadline has passed.
    fn check_join_deadline(&mut self, context: &mut EventContext<'_>, heard_until: Duration) {
        let Phase::PreparingRebalance {
            deadline,
            initial_delay,
        } = &mut self.phase
        else {
            return;
        };
        let over = match initial_delay {
            Some(initial_delay)
                if initial_delay.until <= heard_until
                    && initial_delay.has_new_members
                    && *deadline > heard_until =>
            {
                initial_delay.until = context.now.elapsed + Self::INITIAL_REBALANCE_DELAY;
                initial_delay.has_new_members = false;
                false
            }
            Some(initial_delay) => initial_delay.until.min(*deadline) <= heard_until,
            None => *deadline <= heard_until,
        };
        if over {
            self.begin_generation(context);
        }
    }

    pub(super) fn renew(&mut self, now: Now, id: &MemberId) {
        if let Some(member) = self.members.get_mut(id) {
            member.renew(now.elapsed);
        }
    }
}

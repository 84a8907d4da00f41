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

    /// Processes all timeouts that have expired.
    pub(in crate::group) fn tick(&mut self, context: &mut EventContext<'_>) {
        let now = context.now.elapsed;
        self.pending_members.retain(|_, until| *until > now);
        let unsynced = match self.phase {
            Phase::CompletingRebalance { deadline } | Phase::Stable { deadline } => deadline <= now,
            Phase::Empty | Phase::PreparingRebalance { .. } => false,
        };
        let late = |member: &Member| {
            (member.pending_request.is_none() && member.expires <= now)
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
        self.check_join_deadline(context);
    }

    /// Ends the join phase when its deadline has passed.
    pub(super) fn check_join_deadline(&mut self, context: &mut EventContext<'_>) {
        let now = context.now.elapsed;
        let Phase::PreparingRebalance {
            deadline,
            initial_delay,
        } = &mut self.phase
        else {
            return;
        };
        let over = match initial_delay {
            Some(initial_delay)
                if initial_delay.until <= now
                    && initial_delay.has_new_members
                    && *deadline > now =>
            {
                initial_delay.until = now + Self::INITIAL_REBALANCE_DELAY;
                initial_delay.has_new_members = false;
                false
            }
            Some(initial_delay) => initial_delay.until.min(*deadline) <= now,
            None => *deadline <= now,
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

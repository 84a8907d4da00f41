//! Distribution of the assignments that the group leader computed.

use super::*;

impl ClassicGroup {
    /// Processes a `SyncGroup` request. The reply follows when the leader has sent the assignments.
    ///
    /// # Errors
    /// Returns the error with which the caller must reply instead.
    pub(in crate::group) fn sync(
        &mut self,
        context: &mut EventContext<'_>,
        request_id: RequestId,
        sync: ClassicSync,
    ) -> Result<(), GroupError> {
        self.check_member(&sync.member)?;
        let other = |requested: &Option<Box<str>>, known: &str| {
            requested
                .as_deref()
                .is_some_and(|requested| requested != known)
        };
        if other(&sync.protocol_type, &self.protocol_type) || other(&sync.protocol, &self.protocol)
        {
            return Err(GroupError::InconsistentProtocol);
        }
        let leads = self.leader.as_ref() == Some(&sync.member.id);
        let assigns = leads && matches!(self.phase, Phase::CompletingRebalance { .. });
        if assigns {
            let assignments = sync.assignments.iter();
            let needed = assignments.map(|(_, assignment)| assignment.len()).sum();
            self.check_assignments(context, needed)?;
        }
        let Some(member) = self.members.get_mut(&sync.member.id) else {
            return Err(GroupError::UnknownMember(sync.member.id));
        };
        match self.phase {
            Phase::Empty | Phase::PreparingRebalance { .. } => {
                return Err(GroupError::RebalanceInProgress);
            }
            Phase::CompletingRebalance { .. } => {
                let old = member
                    .pending_request
                    .replace(PendingRequest::Sync(request_id));
                member.synced = true;
                reject(context, old, GroupError::RebalanceInProgress);
            }
            Phase::Stable { .. } => {
                member.synced = true;
                member.renew(context.now.elapsed);
                let synced = self.synced(&sync.member.id);
                context.effects.reply(request_id, Reply::Synced(synced));
            }
        }
        if assigns {
            self.assign(context, sync.assignments);
        }
        Ok(())
    }

    /// Stores the leader's assignments and answers the waiting members.
    pub(super) fn assign(
        &mut self,
        context: &mut EventContext<'_>,
        assignments: Vec<(Box<str>, Bytes)>,
    ) {
        let mut by_member: BTreeMap<Box<str>, Bytes> = assignments.into_iter().collect();
        let mut answers = Vec::new();
        for (id, member) in &mut self.members {
            let assignment = by_member.remove(id.as_str()).unwrap_or_default();
            member.is_stored &= member.assignment == assignment;
            self.census.remove(member);
            member.assignment = assignment;
            self.census.add(member);
            if let Some(PendingRequest::Sync(request_id)) = member
                .pending_request
                .take_if(|pending_request| matches!(pending_request, PendingRequest::Sync(_)))
            {
                member.renew(context.now.elapsed);
                answers.push((request_id, id.clone()));
            }
        }
        if let Phase::CompletingRebalance { deadline } = self.phase {
            self.phase = Phase::Stable { deadline };
        }
        for (request_id, id) in answers {
            let synced = self.synced(&id);
            context.effects.reply(request_id, Reply::Synced(synced));
        }
        self.store(context);
    }

    pub(super) fn synced(&self, id: &MemberId) -> Synced {
        let member = self.members.get(id);
        Synced {
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            assignment: member
                .map(|member| member.assignment.clone())
                .unwrap_or_default(),
        }
    }
}

//! Lists and describes groups.

use futures::future::BoxFuture;
use quipu_coordinator::group::{
    ClassicDescription, GroupDescription, GroupError, GroupId, GroupKind, GroupSummary,
};
use quipu_metadata::{BrokerError, GroupRequestError};
use quipu_model::acl::Operation;

use super::GroupCalls;
use crate::api::session::Resource;

impl<'a> GroupCalls<'a> {
    /// Checks that every group can have a coordinator, so that a list of groups can be complete.
    ///
    /// # Errors
    /// Returns an error that names the missing nodes if a quorum stays lost.
    pub fn check_coordinator_quorums(self) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            self.session
                .unrestricted()
                .groups
                .check_coordinator_quorums()
                .await
        })
    }

    /// Returns the groups that this node coordinates, and whether it is still loading others.
    ///
    /// # Errors
    /// Returns an error if the node is overloaded.
    pub fn list_groups(self) -> BoxFuture<'a, Result<(Vec<GroupSummary>, bool), BrokerError>> {
        Box::pin(async move {
            let (mut groups, loading) = self.session.unrestricted().groups.list().await?;
            if !self.session.may_describe(Resource::Cluster) {
                groups.retain(|summary| self.session.may_describe(Resource::Group(&summary.group)));
            }
            Ok((groups, loading))
        })
    }

    /// Describes a group of any kind, without the topics that the client may not describe.
    ///
    /// # Errors
    /// Returns an error if the group does not exist, or if this node does not coordinate it. As in
    /// Kafka, the request also fails if a member has an assigned topic that the client may not
    /// describe. This rule does not apply to classic groups.
    pub fn describe_group(
        self,
        group: GroupId,
    ) -> BoxFuture<'a, Result<GroupDescription, GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::Group(&group))?;
            let describing = services
                .groups
                .call_coordinator(group, |groups, group, _, _| groups.describe(group));
            let mut description = describing.await??;
            for member in &mut description.members {
                if description.summary.kind != GroupKind::Classic {
                    for key in member.assignment.owned.iter().chain(&member.target) {
                        self.session
                            .check(Operation::Describe, Resource::TopicId(key.topic))?;
                    }
                }
                self.session.hide_topics(member);
            }
            Ok(description)
        })
    }

    /// Returns the kind and the state of a group. The client needs no rights on its topics.
    ///
    /// # Errors
    /// Returns an error if the group does not exist, or if this node does not coordinate it.
    pub fn group_summary(
        self,
        group: GroupId,
    ) -> BoxFuture<'a, Result<GroupSummary, GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::Group(&group))?;
            let describing = services
                .groups
                .call_coordinator(group, |groups, group, _, _| groups.describe(group));
            Ok(describing.await??.summary)
        })
    }

    /// Describes a classic group. A group that only has committed offsets is described as a group
    /// without members. The metadata and the assignment of a consumer are empty if they name a
    /// topic that the client may not describe.
    ///
    /// # Errors
    /// Returns an error if the group does not exist or is of another kind, or if this node does not
    /// coordinate it.
    pub fn describe_classic_group(
        self,
        group: GroupId,
    ) -> BoxFuture<'a, Result<ClassicDescription, GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::Group(&group))?;
            let describing = services
                .groups
                .call_coordinator(group, |groups, group, _, _| {
                    Ok::<_, GroupError>((groups.describe_classic(group)?, groups.describe(group)?))
                });
            let (mut description, parsed) = describing.await??;
            for (member, mut parsed) in description.members.iter_mut().zip(parsed.members) {
                if &*description.protocol_type == "consumer"
                    && self.session.hide_topics(&mut parsed)
                {
                    member.metadata.clear();
                    member.assignment.clear();
                }
            }
            Ok(description)
        })
    }
}

//! Requests for the settings of the cluster, its own activity, and its recovery.

use std::{collections::BTreeSet, sync::Arc};

use futures::future::BoxFuture;
use quipu_health::{CatchUp, checks::check_resilience};
use quipu_metadata::{
    BrokerError, ClusterConfig, ClusterSetting, METADATA_KEY, Reason, Resilience, lost_partitions,
    partitions_to_replicate, shortened_topics, validate_change,
};
use quipu_model::{
    LeaderEpoch, NodeId, Offset, PartitionId, TopicName,
    acl::{Operation, ResourceType},
};
use quipu_proto::{
    peer::v1::{DeclareLost, change_request::Change},
    v1::{
        AlterClusterConfigRequest, ReleasePlacementRequest, SetMaintenanceRequest,
        SetReplicationFactorRequest,
    },
};

use super::{Resource, Services, Session};

/// What the cluster does or waits for.
#[derive(Clone, Debug)]
pub struct Activity {
    pub moves: Vec<MoveProgress>,
    pub notes: Vec<String>,
    /// The nodes that are in maintenance.
    pub maintenance: Vec<NodeId>,
}

/// A partition that moves to other nodes.
#[derive(Clone, Debug)]
pub struct MoveProgress {
    pub topic: TopicName,
    pub partition: PartitionId,
    pub leaving: Box<[NodeId]>,
    pub joining: Box<[NodeId]>,
    /// The bytes that the joining replicas have, and the bytes that they need.
    pub copied_bytes: u64,
    pub total_bytes: u64,
}

/// A partition that has lost the majority of its replicas.
#[derive(Clone, Debug)]
pub struct LostReplicas {
    pub topic: TopicName,
    pub partition: PartitionId,
    pub survivors: Vec<NodeId>,
    /// The end of the most complete replica that is known.
    pub end_offset: Offset,
}

/// The Raft group of the cluster metadata.
#[derive(Clone, Debug)]
pub struct Quorum {
    pub leader: Option<NodeId>,
    pub epoch: LeaderEpoch,
    pub high_watermark: Offset,
    pub members: Vec<QuorumMember>,
}

#[derive(Clone, Copy, Debug)]
pub struct QuorumMember {
    pub node: NodeId,
    pub is_voter: bool,
    /// `None` if the node does not answer.
    pub end_offset: Option<Offset>,
}

/// The requests of a session about the operation of the cluster.
#[derive(Clone, Copy, Debug)]
pub struct OperationCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about the operation of the cluster.
    pub fn operations(&self) -> OperationCalls<'_> {
        OperationCalls { session: self }
    }
}

impl<'a> OperationCalls<'a> {
    /// Returns the settings that decide how a server treats requests. Use
    /// [`OperationCalls::settings`] to show them to the client.
    pub fn config(self) -> Arc<ClusterConfig> {
        Arc::clone(
            &self
                .session
                .unrestricted()
                .node
                .metadata
                .image()
                .cluster_config,
        )
    }

    /// Returns all settings of the cluster, sorted by name.
    ///
    /// # Errors
    /// Returns an error if the client is not authorized or the node is starting.
    pub fn settings(self) -> Result<Vec<ClusterSetting>, BrokerError> {
        self.authorize(Operation::DescribeConfigs)?;
        Ok(self.config().list())
    }

    /// Returns the names of the groups that have settings and that the client may describe.
    pub fn configured_groups(self) -> Vec<String> {
        let image = self.session.unrestricted().node.metadata.image();
        let visible = image
            .group_configs
            .groups()
            .filter(|it| self.session.may_describe(Resource::Group(it)));
        visible.map(|it| it.as_str().to_owned()).collect()
    }

    /// Returns the derived groups of the AMQP queues that the client may describe, each with the
    /// name of its queue.
    pub fn amqp_groups(self) -> Vec<(String, String)> {
        let services = self.session.unrestricted();
        let image = services.node.metadata.image();
        let replicated = image.group_configs.groups().filter_map(|group| {
            let name = image.amqp_name(&TopicName::new(group.as_str()).ok()?)?;
            Some((group.as_str().to_owned(), name.to_owned()))
        });
        let mut all: Vec<_> = replicated
            .chain(services.exchanges.volatile_names())
            .collect();
        let kind = ResourceType::Group;
        all.retain(|(name, alias)| {
            name != alias
                && self
                    .session
                    .may_describe(Resource::Queue { kind, name, alias })
        });
        all
    }

    /// Changes settings of the cluster. Returns the topics whose retention that shortens.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn alter_config(
        self,
        mut alter: AlterClusterConfigRequest,
    ) -> BoxFuture<'a, Result<Vec<TopicName>, BrokerError>> {
        Box::pin(async move {
            let services = self.authorize(Operation::AlterConfigs)?;
            let Services { node, health, .. } = services;
            let image = node.metadata.image();
            let shortened = shortened_topics(&image, &alter)?;
            health.tiering.prepare_change(&alter).await?;
            if alter.validate_only {
                alter.confirm_deletion = true;
                validate_change(&image, Change::AlterClusterConfig(alter))?;
            } else {
                let AlterClusterConfigRequest { set, reset, .. } = &alter;
                let changes =
                    |it: &str| set.contains_key(it) || reset.iter().any(|name| name == it);
                let author = self.session.author();
                services
                    .queues
                    .keep_expired_by_default(changes, author)
                    .await?;
                self.change(Change::AlterClusterConfig(alter)).await?;
            }
            Ok(shortened)
        })
    }

    /// Starts or ends the maintenance of a node.
    ///
    /// # Errors
    /// Returns an error if the node is unknown or the cluster metadata cannot be changed now.
    pub fn set_maintenance(
        self,
        node: NodeId,
        maintenance: bool,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            self.authorize(Operation::Alter)?;
            let request = SetMaintenanceRequest {
                node_id: node.get(),
                maintenance,
            };
            self.change(Change::SetMaintenance(request)).await
        })
    }

    /// Lets the cluster move a partition that an operator has placed, or all those of a topic.
    ///
    /// # Errors
    /// Returns an error if the partition is unknown or the cluster metadata cannot be changed now.
    pub fn release_placement(
        self,
        topic: &'a str,
        partition: Option<PartitionId>,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            self.authorize(Operation::Alter)?;
            let request = ReleasePlacementRequest {
                topic: topic.to_owned(),
                partition: partition.map(PartitionId::get),
            };
            self.change(Change::ReleasePlacement(request)).await
        })
    }

    /// Starts the next moves that give a topic a number of replicas, or all topics at least that
    /// number. Returns the number of partitions that move or still wait.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn set_replication_factor(
        self,
        topic: Option<String>,
        replication_factor: u32,
    ) -> BoxFuture<'a, Result<usize, BrokerError>> {
        Box::pin(async move {
            let Services { node, .. } = self.authorize(Operation::Alter)?;
            let request = SetReplicationFactorRequest {
                topic,
                replication_factor,
            };
            self.change(Change::SetReplicationFactor(request.clone()))
                .await?;
            partitions_to_replicate(&node.metadata.image(), &request)
        })
    }

    /// Asks all nodes what the cluster survives, and which of them can stop.
    ///
    /// # Errors
    /// Returns an error if the client is not authorized or the node is starting.
    pub fn resilience(self) -> BoxFuture<'a, Result<Resilience, BrokerError>> {
        Box::pin(async move {
            let Services { health, .. } = self.authorize(Operation::Describe)?;
            Ok(check_resilience(health).await)
        })
    }

    /// Asks all nodes for the progress of the moves, and explains the next steps.
    ///
    /// # Errors
    /// Returns an error if the client is not authorized or the node is starting.
    pub fn activity(self) -> BoxFuture<'a, Result<Activity, BrokerError>> {
        Box::pin(async move {
            let Services { node, observer, .. } = self.authorize(Operation::Describe)?;
            let (image, seen) = (node.metadata.image(), observer.observe().await);
            let moving = image
                .partitions()
                .filter(|it| it.2.is_moving() && !it.0.is_state_topic());
            let moves = moving.map(|(topic, key, assignment)| {
                let size = |node| seen.replica(node, key).map_or(0, |it| it.bytes);
                let full = assignment.holders().map(size).max().unwrap_or(0);
                MoveProgress {
                    topic: topic.name.clone(),
                    partition: key.partition,
                    leaving: assignment.leaving.clone(),
                    joining: assignment.joining.clone(),
                    copied_bytes: assignment.joining.iter().copied().map(size).sum(),
                    total_bytes: full * assignment.joining.len() as u64,
                }
            });
            let moves = moves.collect();
            let in_maintenance = image.nodes.iter().filter(|it| it.1.maintenance);
            let maintenance: BTreeSet<_> = in_maintenance.map(|it| *it.0).collect();
            let catch_ups = observer.catch_ups(&image, &seen);
            // Without a quorum, no plan is carried out.
            let mut notes = match node.lost_metadata_quorum() {
                Some(lost) => vec![format!("the cluster metadata cannot be changed: {lost}")],
                None => observer.plan(Arc::clone(&image), seen).await.notes,
            };
            notes.extend(catch_ups.iter().map(CatchUp::to_string));
            notes.extend(quipu_backup::delivery_note(&image));
            notes.extend(crate::owners::notes(&image));
            notes.extend(self.session.access().notes());
            Ok(Activity {
                moves,
                notes,
                maintenance: maintenance.into_iter().collect(),
            })
        })
    }

    /// Asks all nodes for the progress of the catch-ups, rebuilds and drains.
    ///
    /// # Errors
    /// Returns an error if the client is not authorized or the node is starting.
    pub fn catch_ups(self) -> BoxFuture<'a, Result<Vec<CatchUp>, BrokerError>> {
        Box::pin(async move {
            let Services { node, observer, .. } = self.authorize(Operation::Describe)?;
            let (image, seen) = (node.metadata.image(), observer.observe().await);
            Ok(observer.catch_ups(&image, &seen))
        })
    }

    /// Removes nodes whose data is lost, unless `is_dry_run`. Returns the partitions that have no
    /// majority without them. The cluster then continues these with their remaining replicas.
    ///
    /// # Errors
    /// Returns an error if a node is unknown or reachable, or if no partition has lost its
    /// majority.
    pub fn recover(
        self,
        lost: BTreeSet<NodeId>,
        is_dry_run: bool,
    ) -> BoxFuture<'a, Result<Vec<LostReplicas>, BrokerError>> {
        Box::pin(async move {
            let Services { node, observer, .. } = self.authorize(Operation::Alter)?;
            let refuse = |message: String| Err(BrokerError::new(Reason::InvalidRequest, message));
            if node.lost_metadata_quorum().is_some() {
                return refuse("the cluster metadata has lost its quorum too: stop the remaining nodes, and run the command on each of them with --data-dir".to_owned());
            }
            let (image, seen) = (node.metadata.image(), observer.observe().await);
            if let Some(id) = lost.iter().find(|it| image.node_state(**it).is_none()) {
                return refuse(format!(
                    "the cluster has no node {id}: `quipu cluster nodes` lists the nodes"
                ));
            }
            let is_up = |id: &&NodeId| {
                node.node_addresses.is_reachable(**id) || seen.reports.contains_key(id)
            };
            if let Some(id) = lost.iter().find(is_up) {
                return refuse(format!(
                    "node {id} is running, so its data is not lost: name only nodes that are gone"
                ));
            }
            let partitions = lost_partitions(&image, &seen, &lost);
            if partitions.is_empty() {
                let silent = seen.silent.keys().copied().collect();
                if !lost_partitions(&image, &seen, &silent).is_empty() {
                    let others: Vec<_> = silent.difference(&lost).map(|it| it.get()).collect();
                    return refuse(format!(
                        "the partitions without a quorum also depend on the nodes {others:?}: start those, or add them to --lost"
                    ));
                }
                // A repeated recovery succeeds.
                if !lost.is_subset(&image.removed_nodes) {
                    return refuse("all partitions have a quorum without these nodes: use `quipu cluster decommission`, which loses no records".to_owned());
                }
            }
            if !is_dry_run {
                let nodes = lost.iter().map(|node| node.get()).collect();
                self.change(Change::DeclareLost(DeclareLost { nodes }))
                    .await?;
            }
            let described = partitions.into_iter().map(|it| {
                let replicas = it
                    .survivors
                    .iter()
                    .filter_map(|node| seen.replica(*node, it.key));
                LostReplicas {
                    end_offset: replicas.map(|it| it.end_offset).max().unwrap_or_default(),
                    topic: it.topic,
                    partition: it.key.partition,
                    survivors: it.survivors,
                }
            });
            Ok(described.collect())
        })
    }

    /// Asks all nodes for the end of their copy of the cluster metadata.
    ///
    /// # Errors
    /// Returns an error if the client is not authorized or the node is starting.
    pub fn quorum(self) -> BoxFuture<'a, Result<Quorum, BrokerError>> {
        Box::pin(async move {
            let Services { node, observer, .. } = self.authorize(Operation::Describe)?;
            let partition = node
                .table
                .replica(METADATA_KEY)
                .ok_or_else(BrokerError::shutting_down)?;
            let high_watermark = *partition.high_watermark().borrow();
            let seen = observer.observe().await;
            let (members, (leader, epoch)) =
                (partition.members().borrow().clone(), partition.leader());
            let all = members
                .voters
                .union(&members.learners)
                .map(|node| QuorumMember {
                    node: *node,
                    is_voter: members.voters.contains(node),
                    end_offset: seen.replica(*node, METADATA_KEY).map(|it| it.end_offset),
                });
            Ok(Quorum {
                leader,
                epoch,
                high_watermark,
                members: all.collect(),
            })
        })
    }

    fn authorize(self, operation: Operation) -> Result<&'a Services, BrokerError> {
        let services = self.session.authorize(operation, Resource::Cluster)?;
        services.node.check_ready()?;
        Ok(services)
    }

    async fn change(self, change: Change) -> Result<(), BrokerError> {
        let controller = self.session.unrestricted().node.controller()?;
        controller
            .change_and_wait(change, self.session.author())
            .await
    }
}

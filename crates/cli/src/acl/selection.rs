//! The options that name a principal, operations and resources.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use clap::Args;
use quipu_model::acl::{
    Acl, CLUSTER_NAME, Operation, PatternType, Permission, Principal, ResourceType,
};

use crate::values::parse_principal;

#[derive(Debug, Args)]
pub(super) struct Selection {
    /// NAME or User:NAME for a user, Role:NAME for a role, or '*' for all users
    #[arg(value_parser = parse_principal)]
    principal: Principal,
    /// The IP address of the client [default: all addresses]
    #[arg(long, value_name = "IP")]
    host: Option<IpAddr>,
    #[command(flatten)]
    operations: Operations,
    #[command(flatten)]
    resources: Resources,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
#[command(next_help_heading = "Operations")]
struct Operations {
    /// Consume from a topic, or be a member of a group
    #[arg(long)]
    read: bool,
    /// Produce to a topic, or use a transactional id
    #[arg(long)]
    write: bool,
    /// Create a topic
    #[arg(long)]
    create: bool,
    /// Delete a topic, its records, or a group
    #[arg(long)]
    delete: bool,
    /// Add partitions to a topic, or manage the users, ACLs and nodes of the cluster
    #[arg(long)]
    alter: bool,
    /// See a resource and its state
    #[arg(long)]
    describe: bool,
    /// See the settings of a resource
    #[arg(long)]
    describe_configs: bool,
    /// Change the settings of a resource
    #[arg(long)]
    alter_configs: bool,
    /// All operations. This is one ACL, which differs from the ACLs of single operations
    #[arg(long)]
    all: bool,
}

impl Operations {
    fn selected(&self) -> impl Iterator<Item = Operation> {
        let options = [
            (self.read, Operation::Read),
            (self.write, Operation::Write),
            (self.create, Operation::Create),
            (self.delete, Operation::Delete),
            (self.alter, Operation::Alter),
            (self.describe, Operation::Describe),
            (self.describe_configs, Operation::DescribeConfigs),
            (self.alter_configs, Operation::AlterConfigs),
            (self.all, Operation::All),
        ];
        options
            .into_iter()
            .filter_map(|(is_set, operation)| is_set.then_some(operation))
    }
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
#[command(next_help_heading = "Resources")]
struct Resources {
    /// A topic, the name of a queue or a stream, 'PREFIX*' or '*'. The option can be repeated
    #[arg(long, value_name = "NAME")]
    topic: Vec<String>,
    /// A group, 'PREFIX*' or '*'. The option can be repeated
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,
    /// A transactional id, 'PREFIX*' or '*'. The option can be repeated
    #[arg(long, value_name = "ID")]
    transactional_id: Vec<String>,
    /// The cluster
    #[arg(long)]
    cluster: bool,
}

impl Resources {
    fn selected(&self) -> impl Iterator<Item = (ResourceType, &str)> {
        let topics = self.topic.iter().map(|name| (ResourceType::Topic, &**name));
        let groups = self.group.iter().map(|name| (ResourceType::Group, &**name));
        let ids = self.transactional_id.iter();
        let ids = ids.map(|id| (ResourceType::TransactionalId, &**id));
        topics.chain(groups).chain(ids).chain(
            self.cluster
                .then_some((ResourceType::Cluster, CLUSTER_NAME)),
        )
    }
}

/// Reads a name, `PREFIX*` or `*`.
pub(crate) fn parse_pattern(kind: ResourceType, pattern: &str) -> Result<(PatternType, String)> {
    let (pattern_type, name) = match pattern.strip_suffix('*') {
        None | Some("") => (PatternType::Literal, pattern),
        Some(prefix) => (PatternType::Prefixed, prefix),
    };
    // Such an ACL would match no topic, so it would silently deny nothing.
    ensure!(
        kind != ResourceType::Topic || pattern == "*" || !name.contains(['*', ',']),
        "no topic can match {pattern:?}: use * only at the end, and name each topic separately"
    );
    Ok((pattern_type, name.to_owned()))
}

impl Selection {
    /// Returns one ACL for each pair of a resource and an operation.
    pub(super) fn acls(&self, permission: Permission) -> Result<Vec<Acl>> {
        let mut acls = Vec::new();
        for (resource_type, pattern) in self.resources.selected() {
            let (pattern_type, name) = parse_pattern(resource_type, pattern)?;
            acls.extend(self.operations.selected().map(|operation| Acl {
                principal: self.principal.clone(),
                host: self.host.map(|host| host.to_canonical()),
                resource_type,
                pattern_type,
                name: name.clone(),
                operation,
                permission,
            }));
        }
        acls.iter().try_for_each(Acl::validate)?;
        Ok(acls)
    }
}

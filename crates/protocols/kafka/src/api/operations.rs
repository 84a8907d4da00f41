//! The operations that a client is authorized to perform, as Kafka's bit sets.

use quipu_broker::api::{GroupId, Resource, Session};
use quipu_model::acl::Operation::{
    self, Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs,
    IdempotentWrite, Read, Write,
};

/// The value if the response does not report the operations.
const UNKNOWN: i32 = i32::MIN;

/// Returns the operations on a topic, if the client has requested them and may describe it.
pub(crate) fn topic_operations(session: &Session, requested: bool, name: &str) -> i32 {
    let topic = Resource::Topic(name);
    match requested && session.may(Describe, topic) {
        true => allowed(session, topic, &[Read, Write, Create, Delete, Alter]),
        false => UNKNOWN,
    }
}

/// Returns the operations on a group, if the client has requested them.
pub(crate) fn group_operations(session: &Session, requested: bool, name: &str) -> i32 {
    match GroupId::new(name) {
        Ok(group) if requested => allowed(session, Resource::Group(&group), &[Read, Delete]),
        _ => UNKNOWN,
    }
}

/// Returns the operations on the cluster, if the client has requested them. As in Kafka, the set is
/// empty for a client that may not describe the cluster.
pub(crate) fn cluster_operations(session: &Session, requested: bool) -> i32 {
    let specific = [Create, Alter, ClusterAction, IdempotentWrite];
    match requested {
        true if session.may(Describe, Resource::Cluster) => {
            allowed(session, Resource::Cluster, &specific)
        }
        true => 0,
        false => UNKNOWN,
    }
}

/// Checks the operations of all resources, and those that are specific to this type.
fn allowed(session: &Session, resource: Resource<'_>, specific: &[Operation]) -> i32 {
    [Describe, DescribeConfigs, AlterConfigs]
        .iter()
        .chain(specific)
        .filter(|operation| session.may(**operation, resource))
        .fold(0, |set, operation| set | (1 << operation.code()))
}

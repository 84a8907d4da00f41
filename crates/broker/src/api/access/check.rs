//! Answers whether a user may do something, with the checks that its requests would pass.

use quipu_auth::is_alias;
use quipu_coordinator::group::GroupId;
use quipu_exchanges::{DEFAULT_VHOST, queue_resource};
use quipu_metadata::{
    BrokerError, MetadataImage, Reason,
    stream_names::{group_resource, topic_of},
};
use quipu_model::{
    TopicName, TransactionalId,
    acl::{Operation, Permission, ResourceType},
};

use super::AccessDecision;
use crate::api::session::{Resource, Session};

#[derive(Clone, Copy)]
enum Kind {
    Amqp,
    Redis,
    /// A topic, a group, an exchange or a value with the name itself.
    Namesake,
}

/// A topic or a group that the name of a queue or a stream can stand for.
struct Meaning {
    name: String,
    kind: Kind,
    exists: bool,
}

/// Returns the resources that have an alias. A queue can also be volatile, or come later, so
/// without a topic all possible ones count. A group can have the name itself.
fn meanings(image: &MetadataImage, kind: ResourceType, alias: &str) -> Vec<Meaning> {
    let splits = |mark: char| {
        alias
            .match_indices(mark)
            .map(|(at, _)| (&alias[..at], &alias[at + 1..]))
    };
    let in_vhosts = splits('/').filter(|it| !["", DEFAULT_VHOST].contains(&it.0));
    let queues = in_vhosts.chain([(DEFAULT_VHOST, alias)]);
    let queues = queues.filter_map(|(vhost, name)| queue_resource(vhost, name).ok());
    let mut all: Vec<_> = queues
        .map(|it| Meaning {
            name: it.topic.to_string(),
            kind: Kind::Amqp,
            exists: image.topic(&it.topic).is_some() || image.group_configs.contains(&it.group),
        })
        .collect();
    let of_stream = |key: &str, group: Option<&str>| {
        let topic = topic_of(key.as_bytes()).ok()?;
        Some(Meaning {
            name: match group {
                Some(group) => group_resource(&topic, group.as_bytes())
                    .ok()?
                    .as_str()
                    .to_owned(),
                None => topic.to_string(),
            },
            kind: Kind::Redis,
            exists: image.topic(&topic).is_some(),
        })
    };
    match kind {
        ResourceType::Group => {
            all.extend(splits('.').filter_map(|(key, group)| of_stream(key, Some(group))))
        }
        _ => all.extend(of_stream(alias, None)),
    }
    if !is_alias(alias) {
        all.retain(|it| it.exists && it.name != alias);
        let is_missing = kind == ResourceType::Topic
            && TopicName::new(alias).is_ok_and(|it| image.topic(&it).is_none());
        if !all.is_empty() && !is_missing {
            all.push(Meaning {
                name: alias.to_owned(),
                kind: Kind::Namesake,
                exists: true,
            });
        }
    } else if kind == ResourceType::Group || all.iter().any(|it| it.exists) {
        all.retain(|it| it.exists);
    }
    all
}

/// `client` is a session of the user in question.
pub(super) fn decide(
    client: &Session,
    operation: Operation,
    (kind, name): (ResourceType, &str),
) -> Result<AccessDecision, BrokerError> {
    let mut decisions = Vec::new();
    if matches!(kind, ResourceType::Topic | ResourceType::Group) {
        for it in meanings(&client.unrestricted().node.metadata.image(), kind, name) {
            let decision = match it.kind {
                Kind::Amqp => ask(
                    client,
                    operation,
                    Resource::Queue {
                        kind,
                        name: &it.name,
                        alias: name,
                    },
                ),
                Kind::Redis | Kind::Namesake => ask_by_name(client, operation, (kind, &it.name))?,
            };
            decisions.push((it, decision));
        }
    }
    let first = |is_allowed| decisions.iter().find(|it| it.1.is_allowed == is_allowed);
    match (first(true), first(false)) {
        (None, None) => ask_by_name(client, operation, (kind, name)),
        (Some(only), None) | (None, Some(only)) => Ok(only.1.clone()),
        (Some(allowed), Some(refused)) => {
            let [allowed, refused] = [&allowed.0, &refused.0].map(|it| {
                let noun = match it.kind {
                    Kind::Amqp => "an AMQP queue",
                    Kind::Redis => "a Redis stream",
                    Kind::Namesake => "the resource with exactly this name",
                };
                format!("{noun} ({kind} {})", it.name)
            });
            let message = format!(
                "{operation:?} on {name:?} is allowed for {allowed}, and refused for {refused}: check the {kind} that you mean"
            );
            Err(BrokerError::new(Reason::InvalidRequest, message))
        }
    }
}

fn ask_by_name(
    client: &Session,
    operation: Operation,
    (kind, name): (ResourceType, &str),
) -> Result<AccessDecision, BrokerError> {
    Ok(match kind {
        ResourceType::Cluster => ask(client, operation, Resource::Cluster),
        ResourceType::Topic if TopicName::new(name).is_ok() => {
            ask(client, operation, Resource::Topic(name))
        }
        ResourceType::Topic => ask(client, operation, Resource::Exchange(name)),
        ResourceType::Group => ask(client, operation, Resource::Group(&GroupId::new(name)?)),
        ResourceType::TransactionalId => ask(
            client,
            operation,
            Resource::TransactionalId(&TransactionalId::new(name)?),
        ),
    })
}

fn ask(client: &Session, operation: Operation, resource: Resource<'_>) -> AccessDecision {
    let is_new_topic = operation == Operation::Create
        && matches!(
            resource,
            Resource::Topic(_)
                | Resource::Queue {
                    kind: ResourceType::Topic,
                    ..
                }
        );
    let is_allowed = match is_new_topic {
        true => client.authorize_creation(resource).is_ok(),
        false => client.authorize(operation, resource).is_ok(),
    };
    let asked = [resource]
        .into_iter()
        .chain(is_new_topic.then_some(Resource::Cluster));
    let mut acls = asked.filter_map(|it| client.deciding_acl(operation, it));
    let acl = acls.find(|it| (it.permission == Permission::Allow) == is_allowed);
    AccessDecision { is_allowed, acl }
}

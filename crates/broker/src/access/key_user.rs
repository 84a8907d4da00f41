//! The rights of Redis clients in the keyspace. They are ACLs on topic resources, whose names have
//! a colon, unlike those of topics.

use std::sync::Arc;

use quipu_keys::{
    KeyUser, KeyUsers,
    keyspace::{MAX_KEY_BYTES, Need, Right},
};
use quipu_metadata::BrokerError;
use quipu_model::acl::{Operation, ResourceType};
use quipu_proto::peer::v1::KeyspaceUser;

use super::{Access, Caller};
use crate::config::Enforcement;

/// Returns the topic resource whose ACLs apply to a key.
pub fn key_resource(database: u8, key: &[u8]) -> String {
    match database {
        0 => format!("key:{}", key.escape_ascii()),
        _ => format!("key{database}:{}", key.escape_ascii()),
    }
}

pub(crate) fn channel_resource(channel: &[u8]) -> String {
    // The command refuses a longer name, and an error must not repeat it.
    let channel = &channel[..channel.len().min(MAX_KEY_BYTES + 1)];
    format!("channel:{}", channel.escape_ascii())
}

fn acl_of(need: Need<'_>) -> (Operation, String) {
    match need {
        Need::Key(right, database, key) => {
            let operation = match right {
                Right::Describe => Operation::Describe,
                Right::Read => Operation::Read,
                Right::Write => Operation::Write,
            };
            (operation, key_resource(database, key))
        }
        Need::Publish(channel) => (Operation::Write, channel_resource(channel)),
        Need::Scripts => (Operation::Write, "script:lua".to_owned()),
    }
}

impl KeyUser for Caller {
    fn check(&self, need: Need<'_>) -> Result<(), BrokerError> {
        let (operation, name) = acl_of(need);
        let named = (ResourceType::Topic, name.as_str());
        self.authorize(
            operation,
            named,
            None,
            &format_args!("{name:?}"),
            self.enforcement(),
        )
    }

    fn may(&self, need: Need<'_>) -> bool {
        let (operation, name) = acl_of(need);
        self.allows(operation, (ResourceType::Topic, &name), None)
            .is_ok_and(|is_allowed| is_allowed || self.enforcement() == Enforcement::Log)
    }

    fn identity(&self) -> KeyspaceUser {
        KeyspaceUser {
            principal: self.principal().as_str().to_owned(),
            address: self.address().to_string(),
        }
    }
}

#[derive(Debug)]
struct ForwardedUsers(Arc<Access>);

impl KeyUsers for ForwardedUsers {
    fn find(&self, identity: &KeyspaceUser) -> Option<Arc<dyn KeyUser>> {
        let (principal, address) = (
            identity.principal.parse().ok()?,
            identity.address.parse().ok()?,
        );
        Some(Arc::new(Caller::forwarded(&self.0, principal, address)))
    }
}

/// Returns `None` on an insecure node.
pub(crate) fn key_users(access: Option<&Arc<Access>>) -> Option<Arc<dyn KeyUsers>> {
    Some(Arc::new(ForwardedUsers(Arc::clone(access?))))
}

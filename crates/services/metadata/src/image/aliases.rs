//! Finds the names that users know for a topic or a group, so that ACLs can have them.

use quipu_auth::ResourceNames;
use quipu_coordinator::group::GroupId;
use quipu_model::{TopicName, acl::ResourceType};

use super::{MetadataImage, renamed::former_name};
use crate::{group_configs::AMQP_NAME_LABEL, role::Role, stream_names::key_of};

/// Returns whether a name has a mark of AMQP, of Redis or of a renamed topic. This spares all other
/// names a lookup for each request.
fn is_derived(name: &str) -> bool {
    name.contains("_.") || name.starts_with("vh-") || name.starts_with("__")
}

impl MetadataImage {
    /// Returns all names of a resource for ACLs. The resource need not exist.
    pub fn acl_names<'a>(&self, kind: ResourceType, name: &'a str) -> ResourceNames<'a> {
        let mut names = ResourceNames::new(name);
        let has_aliases = matches!(kind, ResourceType::Topic | ResourceType::Group);
        // An exchange or a value has a colon.
        if !has_aliases || name.len() > TopicName::MAX_LEN || name.contains(':') {
            return names;
        }
        // The default topic for dead letters is `TOPIC.GROUP.dead`, without a dot in `GROUP`.
        let source = name
            .strip_suffix(".dead")
            .and_then(|it| it.rsplit_once('.'));
        if let Some((source, _)) = source.filter(|_| kind == ResourceType::Topic) {
            names.source = Some(Box::new(self.acl_names(kind, source)));
        }
        if is_derived(name)
            && let Ok(topic) = TopicName::new(name)
        {
            let of_source = || {
                let source = names.source.as_ref()?;
                Some([source.alias.as_deref()?, &name[source.name.len()..]].concat())
            };
            // The group of a stream is escaped like its key.
            let key = || Some(String::from_utf8_lossy(&key_of(&topic)?).into_owned());
            let alias = self
                .stored_alias(kind, &topic)
                .or_else(of_source)
                .or_else(key);
            names.alias = alias.filter(|it| it != name);
        }
        names
    }

    fn stored_alias(&self, kind: ResourceType, name: &TopicName) -> Option<String> {
        let topic = self.topic(name);
        let owner = topic.and_then(|it| it.stored_owner());
        if let Some(owner) =
            owner.filter(|it| matches!(it.role, Role::AmqpQueue | Role::AmqpStream))
        {
            return Some(owner.name.clone());
        }
        // An AMQP queue on a log owns only its group.
        let group = GroupId::new(name.as_str()).ok()?;
        match self.group_configs.setting(&group, AMQP_NAME_LABEL) {
            Some(queue) => Some(queue.to_owned()),
            None => former_name(topic.filter(|_| kind == ResourceType::Topic)?),
        }
    }
}

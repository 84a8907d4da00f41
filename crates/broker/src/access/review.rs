//! Finds ACLs that match no request. They are stored anyway, as Kafka's tools expect.

use std::{cell::LazyCell, collections::BTreeSet};

use quipu_auth::is_alias;
use quipu_metadata::MetadataImage;
use quipu_model::acl::{Acl, Operation, PatternType, Permission, ResourceType, WILDCARD};

use super::Access;

const MAX_WARNINGS: usize = 100;
const MAX_NOTES: usize = 10;

/// Returns whether any request needs an operation, or one that it includes, on a type of resource.
fn is_needed(acl: &Acl) -> bool {
    use Operation::{
        All, Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs,
        IdempotentWrite, Read, Write,
    };
    use ResourceType::{Cluster, Group, Topic, TransactionalId};
    let kinds: &[_] = match acl.operation {
        All | Describe => return true,
        // Each of them includes `Describe`.
        Read | Write | Delete | Alter if acl.permission == Permission::Allow => return true,
        Read | Delete => &[Topic, Group],
        Write => &[Topic, TransactionalId],
        Create | Alter => &[Topic, Cluster],
        DescribeConfigs | AlterConfigs => &[Topic, Group, Cluster],
        IdempotentWrite => &[Cluster],
        ClusterAction => &[],
    };
    kinds.contains(&acl.resource_type)
}

fn aliases(image: &MetadataImage) -> BTreeSet<String> {
    let topics = image.topics().map(|it| it.name.as_str());
    let names = topics.chain(image.group_configs.groups().map(|it| it.as_str()));
    names
        .flat_map(|it| image.acl_names(ResourceType::Topic, it).aliases)
        .collect()
}

impl Access {
    /// Returns a line for each of the first ACLs that have no effect at present.
    pub(crate) fn review_acls(&self, acls: &[Acl]) -> Vec<String> {
        let image = self.metadata.image();
        let aliases = LazyCell::new(|| aliases(&image));
        let rules = &self.config.tls.rules.principal_rules;
        let warning = |acl: &Acl| {
            let is_wildcard = acl.pattern_type == PatternType::Literal && acl.name == WILDCARD;
            let needs_alias =
                acl.resource_type == ResourceType::Topic && !is_wildcard && is_alias(&acl.name);
            let has_alias = || {
                aliases
                    .range(acl.name.clone()..)
                    .next()
                    .is_some_and(|it| acl.matches_name(it))
            };
            let is_other_topic = acl.resource_type == ResourceType::Topic && !is_alias(&acl.name);
            let has_vhost = acl.name.strip_prefix("exchange:").is_some_and(|it| {
                it.contains('/') && !it.trim_start_matches('/').starts_with("vh-")
            });
            let problem = if !is_needed(acl) {
                "has no effect, because no request needs this operation on such a resource: name the topic or the group, or remove it"
            } else if rules.renamed(acl.principal.name()).is_some() {
                "has no effect, because --principal-rules gives this subject another name: create it for that user"
            } else if acl.permission == Permission::Deny
                && self.config.super_users.contains(&acl.principal)
            {
                "does not restrict a super user: remove the user from --super-users"
            } else if !is_wildcard && acl.name.contains('*') {
                "takes * for an ordinary character: use a prefix without it"
            } else if needs_alias && !has_alias() {
                "matches no topic, stream or replicated queue: correct the name, unless it is that of a volatile queue, or of a queue or stream to come"
            } else if is_other_topic
                && acl.permission == Permission::Allow
                && acl.pattern_type == PatternType::Literal
                && aliases.contains(&acl.name)
            {
                "does not open the queue or stream with this name, which can mean another resource: name the topic that `quipu topic list` shows"
            } else if is_other_topic && has_vhost {
                "matches only exchanges of the vhost /: for another vhost, write exchange:vh-VHOST.NAME"
            } else {
                return None;
            };
            Some(format!("the ACL `{acl}` {problem}"))
        };
        acls.iter().filter_map(warning).take(MAX_WARNINGS).collect()
    }

    /// Returns the first denials without an effect, for the status of the cluster. Unlike a grant
    /// without an effect, they go unnoticed.
    pub(crate) fn notes(&self) -> Vec<String> {
        let mut unnoticed = self.metadata.policy().acls.list();
        unnoticed.retain(|it| it.permission == Permission::Deny);
        let mut notes = self.review_acls(&unnoticed);
        notes.truncate(MAX_NOTES);
        notes
    }
}

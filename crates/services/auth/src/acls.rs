//! The ACLs of a cluster, and those of them that apply to one client.

use std::{collections::BTreeMap, iter::successors, net::IpAddr, ops::BitOr, sync::Arc};

use quipu_model::acl::{
    Acl, Operation, PatternType, Permission, Principal, ResourceType, WILDCARD,
};

use crate::{
    resource_names::ResourceNames,
    rules::{Masks, Rules},
};

/// The fields that the ACLs of one [`Rules`] share.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Scope {
    principal: Principal,
    host: Option<IpAddr>,
    resource_type: ResourceType,
}

impl Scope {
    fn of(acl: &Acl) -> Self {
        Self {
            principal: acl.principal.clone(),
            host: acl.host,
            resource_type: acl.resource_type,
        }
    }

    fn acls(&self, rules: &Rules) -> impl Iterator<Item = Acl> {
        rules
            .patterns()
            .flat_map(move |(pattern_type, name, masks)| {
                masks.entries().map(move |(permission, operation)| Acl {
                    principal: self.principal.clone(),
                    host: self.host,
                    resource_type: self.resource_type,
                    pattern_type,
                    name: name.to_owned(),
                    operation,
                    permission,
                })
            })
    }
}

/// A set of ACLs. Clones and [`Rights`] share the indexes.
#[derive(Clone, Debug, Default)]
pub struct Acls {
    by_scope: BTreeMap<Scope, Arc<Rules>>,
    count: usize,
}

impl Acls {
    /// Returns the number of ACLs.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns whether the set contains exactly this ACL.
    pub fn contains(&self, acl: &Acl) -> bool {
        self.by_scope
            .get(&Scope::of(acl))
            .is_some_and(|rules| rules.contains(acl))
    }

    /// Adds an ACL, unless it exists.
    pub fn insert(&mut self, acl: &Acl) {
        if !self.contains(acl) {
            self.toggle(acl);
            self.count += 1;
        }
    }

    /// Removes an ACL, if it exists.
    pub fn remove(&mut self, acl: &Acl) {
        if self.contains(acl) {
            self.toggle(acl);
            self.count -= 1;
        }
    }

    fn toggle(&mut self, acl: &Acl) {
        let rules = Arc::make_mut(self.by_scope.entry(Scope::of(acl)).or_default());
        rules.toggle(acl);
        if rules.patterns().next().is_none() {
            self.by_scope.remove(&Scope::of(acl));
        }
    }

    /// Returns all ACLs, sorted.
    pub fn list(&self) -> Vec<Acl> {
        let mut acls: Vec<_> = self
            .by_scope
            .iter()
            .flat_map(|(scope, rules)| scope.acls(rules))
            .collect();
        acls.sort_unstable();
        acls
    }

    /// Returns the rights of a client with these principals. ACLs for `User:*` always apply.
    /// Without an address, only the ACLs for all hosts apply.
    pub fn rights(&self, principals: &[Principal], address: Option<IpAddr>) -> Rights {
        let hosts = [None]
            .into_iter()
            .chain(address.map(|it| Some(it.to_canonical())));
        let mut applying = Vec::new();
        for principal in principals.iter().chain([&Principal::all_users()]) {
            for host in hosts.clone() {
                applying.extend(
                    ResourceType::VALUES
                        .into_iter()
                        .filter_map(|resource_type| {
                            let scope = Scope {
                                principal: principal.clone(),
                                host,
                                resource_type,
                            };
                            let rules = Arc::clone(self.by_scope.get(&scope)?);
                            Some((scope, rules))
                        }),
                );
            }
        }
        Rights(applying)
    }
}

/// The ACLs that apply to one client. An operation is allowed if an ACL allows it and none denies
/// it.
#[derive(Debug)]
pub struct Rights(Vec<(Scope, Arc<Rules>)>);

impl Rights {
    fn rules(&self, resource_type: ResourceType) -> impl Iterator<Item = &Rules> {
        let of_type = self
            .0
            .iter()
            .filter(move |(scope, _)| scope.resource_type == resource_type);
        of_type.map(|(_, rules)| &**rules)
    }

    fn union(&self, resource_type: ResourceType, of: impl Fn(&Rules) -> Masks) -> Masks {
        self.rules(resource_type)
            .map(of)
            .fold(Masks::default(), Masks::bitor)
    }

    /// Like [`Rights::allows_resource`], for a resource with one name.
    pub fn allows(&self, operation: Operation, resource_type: ResourceType, name: &str) -> bool {
        self.allows_resource(operation, resource_type, &ResourceNames::new(name))
    }

    /// Returns whether the client may perform an operation on a resource.
    pub fn allows_resource(
        &self,
        operation: Operation,
        resource_type: ResourceType,
        names: &ResourceNames<'_>,
    ) -> bool {
        let names = self.deciding_resource(operation, resource_type, names);
        self.union(resource_type, |it| it.matching_any(resource_type, names))
            .allows(operation)
    }

    /// Returns whether an ACL denies an operation on a resource.
    pub fn denies_resource(
        &self,
        operation: Operation,
        resource_type: ResourceType,
        names: &ResourceNames<'_>,
    ) -> bool {
        let names = self.deciding_resource(operation, resource_type, names);
        self.union(resource_type, |it| it.matching_any(resource_type, names))
            .denies(operation)
    }

    /// Returns whether an ACL denies the client something because of its address.
    pub fn has_denial_by_host(&self) -> bool {
        let by_host = self.0.iter().filter(|(scope, _)| scope.host.is_some());
        let mut acls = by_host.flat_map(|(scope, rules)| scope.acls(rules));
        acls.any(|it| it.permission == Permission::Deny)
    }

    /// Returns the source of dead letters if the client is denied to read it, or else the resource
    /// itself. An ACL with the exact name of a dead-letter topic is a deliberate exception.
    fn deciding_resource<'a>(
        &self,
        operation: Operation,
        resource_type: ResourceType,
        names: &'a ResourceNames<'a>,
    ) -> &'a ResourceNames<'a> {
        let source_of = |names: &&'a ResourceNames<'a>| {
            names.source.as_deref().filter(|_| {
                operation == Operation::Read
                    && !self
                        .union(resource_type, |it| it.literal(names.name))
                        .allows(operation)
            })
        };
        successors(source_of(&names), source_of)
            .find(|source| {
                self.union(resource_type, |it| it.matching_any(resource_type, source))
                    .denies(operation)
            })
            .unwrap_or(names)
    }

    /// Returns whether the client may perform an operation on any resource of a type.
    pub fn allows_any(&self, operation: Operation, resource_type: ResourceType) -> bool {
        let is_denied = |pattern_type, name: &str| {
            self.rules(resource_type).any(|rules| {
                let masks = match pattern_type {
                    PatternType::Literal if name == WILDCARD => rules.covering(""),
                    PatternType::Literal => rules.matching(name),
                    PatternType::Prefixed => rules.covering(name),
                };
                masks.denies(operation)
            })
        };
        let mut patterns = self.rules(resource_type).flat_map(Rules::patterns);
        patterns.any(|(pattern_type, name, masks)| {
            masks.allows(operation) && !is_denied(pattern_type, name)
        })
    }

    /// Returns an ACL that decides the result of [`Rights::allows_resource`], if any matches.
    pub fn deciding_acl(
        &self,
        operation: Operation,
        resource_type: ResourceType,
        names: &ResourceNames<'_>,
    ) -> Option<Acl> {
        let names = self.deciding_resource(operation, resource_type, names);
        let acls = self.0.iter().flat_map(|(scope, rules)| scope.acls(rules));
        let matching = acls.filter(|acl| {
            let mut alone = Rules::default();
            alone.toggle(acl);
            let masks = alone.matching_any(resource_type, names);
            acl.resource_type == resource_type
                && (masks.allows(operation) || masks.denies(operation))
        });
        matching.max_by(|a, b| a.permission.cmp(&b.permission).then_with(|| b.cmp(a)))
    }
}

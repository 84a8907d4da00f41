//! The ACLs of one principal for one type of resource, indexed by name.

use std::ops::BitOr;

use foldhash::HashMap;
use quipu_model::acl::{Acl, Operation, PatternType, Permission, ResourceType, WILDCARD};

use crate::resource_names::{
    ResourceNames, shortest_denial, shortest_grant, shortest_reserved_grant,
};

/// The allowed and the denied operations. Each operation has one bit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Masks {
    allow: u16,
    deny: u16,
}

fn bit(operation: Operation) -> u16 {
    1 << operation.code()
}

impl Masks {
    pub(crate) fn of(permission: Permission, operation: Operation) -> Self {
        match permission {
            Permission::Allow => Self {
                allow: bit(operation),
                deny: 0,
            },
            Permission::Deny => Self {
                allow: 0,
                deny: bit(operation),
            },
        }
    }

    fn contains(self, other: Self) -> bool {
        self | other == self
    }

    pub(crate) fn denies(self, operation: Operation) -> bool {
        self.deny & (bit(operation) | bit(Operation::All)) != 0
    }

    /// As in Kafka, the right to use a resource includes the right to describe it.
    pub(crate) fn allows(self, operation: Operation) -> bool {
        use Operation::{All, Alter, AlterConfigs, Delete, Read, Write};
        let implying = match operation {
            Operation::Describe => bit(Read) | bit(Write) | bit(Delete) | bit(Alter),
            Operation::DescribeConfigs => bit(AlterConfigs),
            _ => 0,
        };
        self.allow & (bit(operation) | bit(All) | implying) != 0 && !self.denies(operation)
    }

    pub(crate) fn entries(self) -> impl Iterator<Item = (Permission, Operation)> {
        let all = [Permission::Allow, Permission::Deny]
            .into_iter()
            .flat_map(|permission| Operation::VALUES.map(|operation| (permission, operation)));
        all.filter(move |(permission, operation)| self.contains(Self::of(*permission, *operation)))
    }
}

impl BitOr for Masks {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self {
            allow: self.allow | other.allow,
            deny: self.deny | other.deny,
        }
    }
}

type ByName = HashMap<Box<str>, Masks>;

/// The masks of all patterns. No map contains empty masks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rules {
    literals: ByName,
    /// A copy of the masks of the literal `*`, which saves each check a lookup.
    wildcard: Masks,
    /// The prefixes by length, so that a check needs one lookup for each length.
    prefixes: Vec<(usize, ByName)>,
}

impl Rules {
    /// Returns the union of all ACLs that match a name.
    pub(crate) fn matching(&self, name: &str) -> Masks {
        self.literal(name) | self.covering(name)
    }

    pub(crate) fn literal(&self, name: &str) -> Masks {
        self.literals.get(name).copied().unwrap_or_default()
    }

    /// Returns the union of all ACLs that match the name or an alias of a resource.
    pub(crate) fn matching_any(&self, kind: ResourceType, names: &ResourceNames<'_>) -> Masks {
        let mut masks = self.matching(names.name);
        if kind == ResourceType::Topic
            && let Some(shortest) = shortest_reserved_grant(names.name)
        {
            let meant = self.literal(names.name) | self.prefixes_of(names.name, shortest);
            masks.allow = (meant | self.wildcard).allow;
        }
        for alias in &names.aliases {
            let whole = match names.is_shortened {
                true => self.denials_that_continue(alias),
                false => self.literal(alias),
            };
            let from = |shortest| whole | self.prefixes_of(alias, shortest);
            masks.allow |= shortest_grant(alias).map_or(0, |it| from(it).allow);
            masks.deny |= from(shortest_denial(alias)).deny;
        }
        for outline in &names.outlines {
            let fitting = self
                .patterns()
                .filter(|it| outline.fits(it.1, it.0 == PatternType::Prefixed));
            masks.deny |= fitting.fold(0, |all, it| all | it.2.deny);
        }
        masks
    }

    /// Returns the denials that can be meant for a name whose end is unknown.
    fn denials_that_continue(&self, start: &str) -> Masks {
        let longer = self.patterns().filter(|it| it.1.starts_with(start));
        Masks {
            allow: 0,
            deny: longer.fold(0, |all, it| all | it.2.deny),
        }
    }

    /// Returns the union of the ACLs that match all names with a prefix.
    pub(crate) fn covering(&self, prefix: &str) -> Masks {
        self.wildcard | self.prefixes_of(prefix, 0)
    }

    fn prefixes_of(&self, name: &str, shortest: usize) -> Masks {
        self.prefixes
            .iter()
            .filter(|(length, _)| *length >= shortest)
            .filter_map(|(length, by_name)| by_name.get(name.get(..*length)?).copied())
            .fold(Masks::default(), Masks::bitor)
    }

    fn prefix_index(&self, acl: &Acl) -> Option<usize> {
        self.prefixes
            .iter()
            .position(|(length, _)| *length == acl.name.len())
    }

    pub(crate) fn contains(&self, acl: &Acl) -> bool {
        let by_name = match acl.pattern_type {
            PatternType::Literal => Some(&self.literals),
            PatternType::Prefixed => self.prefix_index(acl).map(|index| &self.prefixes[index].1),
        };
        let masks = by_name.and_then(|by_name| by_name.get(acl.name.as_str()));
        masks.is_some_and(|masks| masks.contains(Masks::of(acl.permission, acl.operation)))
    }

    /// Adds an ACL that is missing, or removes one that exists.
    pub(crate) fn toggle(&mut self, acl: &Acl) {
        let by_name = match acl.pattern_type {
            PatternType::Literal => &mut self.literals,
            PatternType::Prefixed => {
                let index = self.prefix_index(acl).unwrap_or_else(|| {
                    self.prefixes.push((acl.name.len(), ByName::default()));
                    self.prefixes.len() - 1
                });
                &mut self.prefixes[index].1
            }
        };
        let toggled = Masks::of(acl.permission, acl.operation);
        let masks = by_name.entry(acl.name.as_str().into()).or_default();
        masks.allow ^= toggled.allow;
        masks.deny ^= toggled.deny;
        if *masks == Masks::default() {
            by_name.remove(acl.name.as_str());
        }
        self.prefixes.retain(|(_, by_name)| !by_name.is_empty());
        self.wildcard = self.literals.get(WILDCARD).copied().unwrap_or_default();
    }

    pub(crate) fn patterns(&self) -> impl Iterator<Item = (PatternType, &str, Masks)> {
        let literals = self
            .literals
            .iter()
            .map(|entry| (PatternType::Literal, entry));
        let prefixes = self
            .prefixes
            .iter()
            .flat_map(|(_, by_name)| by_name)
            .map(|entry| (PatternType::Prefixed, entry));
        literals
            .chain(prefixes)
            .map(|(pattern_type, (name, masks))| (pattern_type, &**name, *masks))
    }
}

//! Compares the indexed ACLs with a scan of a list.

use std::{collections::BTreeSet, net::IpAddr};

use proptest::{
    collection::vec,
    prelude::*,
    sample::{Index, select},
};
use quipu_auth::{Acls, Policy, PrincipalRules, ResourceNames, Rights, User};
use quipu_model::acl::{
    Acl,
    Operation::{self, All, Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write},
    PatternType::{self, Literal, Prefixed},
    Permission::{self, Allow, Deny},
    Principal,
    ResourceType::{self, Group, Topic},
};

use crate::user;

/// The names overlap, and some prefix lengths end inside a character of another name.
const NAMES: [&str; 7] = ["*", "a", "ab", "abc", "b", "é", "aé"];
/// The first three apply to the client.
const PRINCIPALS: [&str; 5] = ["User:ada", "User:*", "Role:staff", "User:staff", "Role:ada"];

fn acl(permission: Permission, operation: Operation, pattern_type: PatternType, name: &str) -> Acl {
    Acl {
        principal: user("ada"),
        host: None,
        resource_type: Topic,
        pattern_type,
        name: name.to_owned(),
        operation,
        permission,
    }
}

fn any_acl() -> impl Strategy<Value = Acl> {
    let scope = (
        select(&PRINCIPALS),
        select(&["*", "*", "10.0.0.1", "10.0.0.2"]),
        select(&[Topic, Topic, Group]),
    );
    let operation = prop_oneof![select(&Operation::VALUES), select(&[All, Read, Describe])];
    let rule = (
        select(&[Allow, Allow, Deny]),
        operation,
        select(&[Literal, Prefixed]),
        select(&NAMES),
    );
    (scope, rule).prop_map(|((principal, host, resource_type), rule)| Acl {
        principal: principal.parse().unwrap(),
        host: Acl::parse_host(host).unwrap(),
        resource_type,
        ..acl(rule.0, rule.1, rule.2, rule.3)
    })
}

fn applies(acl: &Acl, operation: Operation, resource_type: ResourceType, name: &str) -> bool {
    let is_implied = matches!(
        (acl.operation, operation),
        (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs)
    );
    let has_operation =
        [All, operation].contains(&acl.operation) || (is_implied && acl.permission == Allow);
    let has_name = match acl.pattern_type {
        Literal => acl.name == "*" || acl.name == name,
        Prefixed => name.starts_with(&acl.name),
    };
    acl.resource_type == resource_type && has_operation && has_name
}

fn compare(rights: &Rights, own: &[&Acl], operation: Operation, resource_type: ResourceType) {
    // No ACL contains `z`, so these names represent all possible names.
    let names = NAMES
        .iter()
        .chain(&["z"])
        .flat_map(|name| [(*name).to_owned(), format!("{name}z")]);
    let mut allows_any = false;
    for name in names {
        let find = |permission| {
            own.iter().copied().find(|acl| {
                acl.permission == permission && applies(acl, operation, resource_type, &name)
            })
        };
        let allows = find(Allow).is_some() && find(Deny).is_none();
        allows_any |= allows;
        assert_eq!(
            rights.allows(operation, resource_type, &name),
            allows,
            "{operation:?} {name}"
        );
        assert_eq!(
            rights
                .deciding_acl(operation, resource_type, &ResourceNames::new(&name))
                .as_ref(),
            find(Deny).or(find(Allow))
        );
    }
    assert_eq!(
        rights.allows_any(operation, resource_type),
        allows_any,
        "{operation:?}"
    );
}

proptest! {
    #[test]
    fn rights_equal_a_scan_of_all_acls(
        pool in vec(any_acl(), 1..40),
        changes in vec((any::<Index>(), prop::bool::weighted(0.7)), 0..80),
        address in prop::option::of(select(&["10.0.0.1", "::ffff:10.0.0.1", "::1"])),
    ) {
        let (mut policy, mut list) = (Policy::default(), BTreeSet::new());
        let roles = [Principal::role("staff").unwrap()].into();
        policy.set_user(user("ada"), User { roles, ..User::default() });
        for (index, is_insert) in changes {
            let acl = index.get(&pool);
            assert_eq!(policy.acls.contains(acl), list.contains(acl));
            if is_insert {
                policy.acls.insert(acl);
                list.insert(acl);
            } else {
                policy.acls.remove(acl);
                list.remove(acl);
            }
        }
        assert_eq!(policy.acls.count(), list.len());
        assert!(policy.acls.list().iter().eq(list.iter().copied()));

        let address: Option<IpAddr> = address.map(|text| text.parse().unwrap());
        let rights = policy.rights(&user("ada"), address, &PrincipalRules::default());
        // The rights share their indexes with the policy, and must not change with it.
        pool.iter().for_each(|acl| policy.acls.remove(acl));
        let hosts = [None, address.map(|address| address.to_canonical())];
        list.retain(|acl| PRINCIPALS[..3].contains(&acl.principal.as_str()));
        let own: Vec<_> = list.into_iter().filter(|acl| hosts.contains(&acl.host)).collect();
        for operation in Operation::VALUES {
            compare(&rights, &own, operation, Topic);
        }
        compare(&rights, &own, Read, Group);
    }
}

fn readable<const N: usize>(acls: &[Acl], topics: [&str; N]) -> [bool; N] {
    let mut policy = Policy::default();
    acls.iter().for_each(|acl| policy.acls.insert(acl));
    topics.map(|topic| {
        policy
            .rights(&user("ada"), None, &PrincipalRules::default())
            .allows(Read, Topic, topic)
    })
}

#[test]
fn deny_overrides_broader_and_narrower_allows() {
    let acls = [
        acl(Allow, All, Literal, "*"),
        acl(Deny, Read, Prefixed, "pay"),
        acl(Allow, Read, Prefixed, "payments"),
    ];
    assert_eq!(
        readable(&acls, ["orders", "payroll", "payments.eu"]),
        [true, false, false]
    );
}

#[test]
fn a_literal_is_not_a_prefix() {
    let acls = [acl(Allow, Read, Literal, "orders")];
    assert_eq!(
        readable(&acls, ["orders", "orders.eu", "order"]),
        [true, false, false]
    );
}

#[test]
fn acl_for_a_subject_applies_to_its_user_only_without_rules() {
    let mut policy = Policy::default();
    policy.acls.insert(&Acl {
        principal: user("CN=ada"),
        host: None,
        operation: Read,
        permission: Allow,
        resource_type: Topic,
        pattern_type: Literal,
        name: "orders".into(),
    });
    let reads = |name, rules: &PrincipalRules| {
        let rights = policy.rights(&user(name), None, rules);
        rights.allows(Read, Topic, "orders")
    };
    assert!(reads("ada", &PrincipalRules::default()));
    assert!(!reads("bob", &PrincipalRules::default()));
    let kafka = "DEFAULT".parse().unwrap();
    assert!(reads("CN=ada", &kafka));
    assert!(!reads("ada", &kafka));
}

#[test]
fn an_alias_gains_no_right_that_is_meant_for_other_resources() {
    for (pattern, alias, grants, denies) in [
        ("pay:slips", "pay:slips", true, true),
        ("pay:*", "pay:a/b", true, true),
        ("pay:*", "paid:a", false, false),
        ("é*", "été", true, true),
        ("shop/*", "shop/jobs", true, true),
        ("shop*", "shop/jobs", false, false),
        ("vh-shop.*", "vh-shop.jobs", false, true),
        ("exchange:*", "exchange:a", false, true),
        ("key:a", "key:a", false, true),
        ("__redis_keys", "__redis_keys", false, true),
    ] {
        let names = ResourceNames {
            aliases: vec![alias.to_owned()],
            ..ResourceNames::new("topic")
        };
        assert_eq!(may_read(&names, pattern, "other"), grants, "{pattern}");
        assert_eq!(may_read(&names, "*", pattern), !denies, "{pattern}");
    }
}

#[test]
fn a_prefix_of_topics_opens_no_schema_and_no_key() {
    for (pattern, name, grants) in [
        ("sub*", "subject:orders-value", false),
        ("subject*", "subject:orders-value", false),
        ("key*", "key3:jobs", false),
        ("ex*", "exchange:logs", false),
        ("subject:*", "subject:orders-value", true),
        ("key3:j*", "key3:jobs", true),
        ("key:jobs", "key:jobs", true),
        ("*", "script:", true),
        ("sub*", "subscriptions", true),
    ] {
        let names = ResourceNames::new(name);
        assert_eq!(may_read(&names, pattern, "other"), grants, "{pattern}");
        assert!(!may_read(&names, "*", pattern), "{pattern}");
    }
}

#[test]
fn a_shortened_alias_has_the_denials_of_each_possible_end() {
    let names = ResourceNames {
        aliases: vec!["pay:sl".to_owned()],
        is_shortened: true,
        ..ResourceNames::new("topic")
    };
    for pattern in ["pay:sl", "pay:slips", "pay:sli*"] {
        assert!(!may_read(&names, "*", pattern), "{pattern}");
        assert!(!may_read(&names, pattern, "other"), "{pattern}");
    }
    assert!(may_read(&names, "pay:*", "pay:sums"));
}

#[test]
fn dead_letters_inherit_only_denials() {
    let names = ResourceNames {
        source: Some(Box::new(ResourceNames::new("pay"))),
        ..ResourceNames::new("pay.g.dead")
    };
    assert!(may_read(&names, "*", "other"));
    assert!(!may_read(&names, "*", "pay"));
    assert!(!may_read(&names, "pay", "other"));
    assert!(may_read(&names, "pay.g.dead", "pay"));
}

fn may_read(names: &ResourceNames<'_>, allowed: &str, denied: &str) -> bool {
    let mut acls = Acls::default();
    for (pattern, permission) in [(allowed, Allow), (denied, Deny)] {
        let prefix = pattern.strip_suffix('*').filter(|it| !it.is_empty());
        acls.insert(&Acl {
            principal: Principal::all_users(),
            host: None,
            resource_type: Topic,
            pattern_type: prefix.map_or(Literal, |_| Prefixed),
            name: prefix.unwrap_or(pattern).to_owned(),
            operation: Read,
            permission,
        });
    }
    let rights = acls.rights(&[], None);
    let is_allowed = rights.allows_resource(Read, Topic, names);
    let deciding = rights.deciding_acl(Read, Topic, names);
    assert_eq!(
        deciding.is_some_and(|it| it.permission == Allow),
        is_allowed
    );
    is_allowed
}

//! The requests for ACLs.

use quipu_model::acl::{
    Operation::{Read, Write},
    ResourceType::{Group, Topic},
};

use super::{LITERAL, NO_ERRORS, PREFIXED, allow, codes, with_secure_node};
use crate::wire::messages::{
    create_acls_request::{AclCreation, CreateAclsRequest},
    delete_acls_request::{DeleteAclsFilter, DeleteAclsRequest},
    describe_acls_request::DescribeAclsRequest,
};

const ANY: i8 = 1;
const MATCH: i8 = 2;

pub(super) fn any_acl() -> DeleteAclsFilter {
    DeleteAclsFilter {
        resource_type_filter: ANY,
        resource_name_filter: None,
        pattern_type_filter: ANY,
        principal_filter: None,
        host_filter: None,
        operation: ANY,
        permission_type: ANY,
    }
}

fn changed<T>(mut value: T, change: impl FnOnce(&mut T)) -> T {
    change(&mut value);
    value
}

fn describe(filter: DeleteAclsFilter) -> DescribeAclsRequest {
    DescribeAclsRequest {
        resource_type_filter: filter.resource_type_filter,
        resource_name_filter: filter.resource_name_filter,
        pattern_type_filter: filter.pattern_type_filter,
        principal_filter: filter.principal_filter,
        host_filter: filter.host_filter,
        operation: filter.operation,
        permission_type: filter.permission_type,
    }
}

/// Returns one ACL for each of the users `a` to `e`.
fn five_acls() -> CreateAclsRequest {
    let literal = |user, name: &str| AclCreation {
        resource_name: name.into(),
        resource_pattern_type: LITERAL,
        ..allow(user, (Read, Topic))
    };
    let creations = vec![
        allow("a", (Write, Topic)),
        literal("b", "orders"),
        literal("c", "*"),
        changed(literal("d", "o"), |it| it.permission_type = 2),
        changed(allow("e", (Read, Group)), |it| it.host = "::1".into()),
    ];
    CreateAclsRequest { creations }
}

/// Returns filters, and the users whose ACLs they select.
fn filters() -> Vec<(DeleteAclsFilter, &'static str)> {
    let with = |change: fn(&mut DeleteAclsFilter)| changed(any_acl(), change);
    let named = |pattern_type_filter, name: &str| DeleteAclsFilter {
        pattern_type_filter,
        resource_name_filter: Some(name.into()),
        ..any_acl()
    };
    vec![
        (any_acl(), "abcde"),
        (named(ANY, "o"), "ade"),
        (named(LITERAL, "o"), "d"),
        (named(LITERAL, "*"), "c"),
        (named(PREFIXED, "orders"), ""),
        (named(MATCH, "orders"), "abce"),
        (with(|it| it.pattern_type_filter = MATCH), "abcde"),
        (with(|it| it.pattern_type_filter = PREFIXED), "ae"),
        (with(|it| it.resource_type_filter = Group.code()), "e"),
        (with(|it| it.operation = Write.code()), "a"),
        (with(|it| it.permission_type = 2), "d"),
        (with(|it| it.principal_filter = Some("User:b".into())), "b"),
        (with(|it| it.principal_filter = Some("User:*".into())), ""),
        (with(|it| it.host_filter = Some("*".into())), "abcd"),
        (with(|it| it.host_filter = Some("0:0::1".into())), "e"),
    ]
}

fn users<'a>(principals: impl Iterator<Item = &'a str>) -> String {
    let mut names: Vec<_> = principals
        .map(|it| it.trim_start_matches("User:"))
        .collect();
    names.sort_unstable();
    names.concat()
}

#[test]
fn filters_select_the_same_acls_to_describe_and_to_delete() {
    with_secure_node(async |node| {
        let mut admin = node.admin().await;
        for (filter, expected) in filters() {
            assert_eq!(codes(&admin.ask(&five_acls()).await), NO_ERRORS);
            let described = admin.ask(&describe(filter.clone())).await.resources;
            let acls = described.iter().flat_map(|it| &it.acls);
            assert_eq!(users(acls.map(|it| &*it.principal)), expected, "{filter:?}");

            let filters = vec![filter, DeleteAclsFilter::default()];
            let deleted = admin.ask(&DeleteAclsRequest { filters }).await;
            assert_eq!(codes(&deleted), [42]);
            let acls = deleted.filter_results[0].matching_acls.iter();
            assert_eq!(users(acls.map(|it| &*it.principal)), expected);
            let left = admin.ask(&describe(any_acl())).await.resources;
            assert_eq!(left.len(), 5 - expected.len());
        }
    });
}

#[test]
fn invalid_acls_do_not_prevent_the_others() {
    with_secure_node(async |node| {
        let mut admin = node.admin().await;
        let with = |change: fn(&mut AclCreation)| changed(allow("a", (Read, Topic)), change);
        let creations = vec![
            with(|_| {}),
            with(|it| it.principal = "a".into()),
            with(|it| it.host = "".into()),
            with(|it| it.resource_name = "".into()),
            with(|it| it.resource_type = 4),
            with(|it| it.resource_pattern_type = MATCH),
            with(|it| it.operation = ANY),
            with(|it| it.permission_type = ANY),
        ];
        assert_eq!(
            codes(&admin.ask(&CreateAclsRequest { creations }).await),
            [42; 7]
        );
        assert_eq!(admin.ask(&describe(any_acl())).await.resources.len(), 1);
    });
}

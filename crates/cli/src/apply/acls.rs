//! The tables `[[acl]]`.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use quipu_model::acl::{Acl, CLUSTER_NAME, Operation, PatternType, Permission, ResourceType};

use super::{
    entry::{Entry, Field},
    plan::{Action, Effect, Plan},
};
use crate::{acl::parse_pattern, values::parse_principal};

/// It bounds the memory for a table with long lists.
const MAX_ACLS: usize = 1_000_000;

fn parse_operation(text: &str) -> Result<Operation> {
    let name = text.replace(['-', '_'], "");
    let mut all = Operation::VALUES.into_iter();
    all.find(|it| format!("{it:?}").eq_ignore_ascii_case(&name))
        .with_context(|| {
            format!(
                "{text:?} is not an operation: use read, write, create, delete, alter, describe, describe-configs, alter-configs, idempotent-write or all"
            )
        })
}

/// Adds one ACL for each pair of a resource and an operation in a table.
pub(super) fn read(table: &Field, acls: &mut BTreeSet<Acl>) -> Result<()> {
    let kinds = [
        ("topics", ResourceType::Topic),
        ("groups", ResourceType::Group),
        ("transactional-ids", ResourceType::TransactionalId),
    ];
    let mut keys = vec!["principal", "allow", "deny", "host", "cluster"];
    keys.extend(kinds.map(|it| it.0));
    let entry = Entry::new(table, &keys)?;
    let principal = entry.require("principal", |text| Ok(parse_principal(text)?))?;
    let host = entry.get("host", |text| Ok(Acl::parse_host(text)?))?;

    let mut operations = BTreeSet::new();
    for (key, permission) in [("allow", Permission::Allow), ("deny", Permission::Deny)] {
        for item in entry.items(key) {
            operations.insert((item.parse(parse_operation)?, permission));
        }
    }
    let mut resources = Vec::new();
    for (key, kind) in kinds {
        for item in entry.items(key) {
            resources.push((kind, item.parse(|text| parse_pattern(kind, text))?));
        }
    }
    if entry.flag("cluster")? {
        let name = (PatternType::Literal, CLUSTER_NAME.to_owned());
        resources.push((ResourceType::Cluster, name));
    }
    let place = || format!("line {}", entry.line);
    if operations.is_empty() || resources.is_empty() {
        bail!(
            "{}: the ACL needs allow or deny, and one of topics, groups, transactional-ids and cluster",
            place()
        );
    }
    for (resource_type, (pattern_type, name)) in resources {
        for &(operation, permission) in &operations {
            let acl = Acl {
                principal: principal.clone(),
                host: host.flatten(),
                resource_type,
                pattern_type,
                name: name.clone(),
                operation,
                permission,
            };
            acl.validate().with_context(place)?;
            acls.insert(acl);
        }
        ensure!(
            acls.len() <= MAX_ACLS,
            "{}: the file has more than {MAX_ACLS} ACLs: use prefixes or roles",
            place()
        );
    }
    Ok(())
}

/// Denials come first, so that no client has more rights in between than at the end.
pub(super) fn plan_creations(before: &BTreeSet<Acl>, after: &BTreeSet<Acl>, plan: &mut Plan) {
    for permission in [Permission::Deny, Permission::Allow] {
        for acl in after
            .difference(before)
            .filter(|it| it.permission == permission)
        {
            let action = Action::CreateAcl(acl.clone());
            plan.add(Effect::Create, format!("ACL {acl}"), action);
        }
    }
}

/// Denials go last, for the same reason. The right to delete ACLs stays throughout.
pub(super) fn plan_deletions(before: &BTreeSet<Acl>, after: &BTreeSet<Acl>, plan: &mut Plan) {
    for permission in [Permission::Allow, Permission::Deny] {
        for acl in before
            .difference(after)
            .filter(|it| it.permission == permission)
        {
            let action = Action::DeleteAcl(acl.clone());
            plan.add(Effect::Delete, format!("ACL {acl}"), action);
        }
    }
}

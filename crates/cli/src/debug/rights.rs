//! Finds out whether the user of a bundle sees the whole cluster. Brokers leave out of each list
//! what its user may not see, so a part looks like the whole.

use anyhow::{Context, Result, ensure};
use quipu_client::{Client, ErrorReason};
use quipu_model::acl::{Acl, Operation, Permission, Principal, ResourceType, WILDCARD};

use crate::{acl::own_user, connect::ConnectArgs};

const CONSEQUENCE: &str = "topics, groups, queues, settings or open transactions can be left out";

/// `Read` shows the open transactions of a topic.
const NEEDED: [(Operation, ResourceType); 5] = [
    (Operation::Describe, ResourceType::Topic),
    (Operation::DescribeConfigs, ResourceType::Topic),
    (Operation::Read, ResourceType::Topic),
    (Operation::Describe, ResourceType::Group),
    (Operation::DescribeConfigs, ResourceType::Group),
];

/// Fails unless the ACLs show that they hide nothing.
pub(super) async fn check(client: &Client, connect: &ConnectArgs) -> Result<()> {
    let lacking = lacking_rights(client, connect).await;
    let lacking =
        lacking.with_context(|| format!("{CONSEQUENCE}, because the user's rights are unknown"))?;
    ensure!(
        lacking.is_empty(),
        "{CONSEQUENCE}, because the user lacks {}: run the command as a user with these rights",
        lacking.join(", ")
    );
    Ok(())
}

async fn lacking_rights(client: &Client, connect: &ConnectArgs) -> Result<Vec<String>> {
    let acls = match client.access().list_acls().await {
        Err(error) if error.is(ErrorReason::SecurityDisabled) => return Ok(Vec::new()),
        acls => acls?,
    };
    let user = own_user(connect).context("only the brokers know the user of this login")?;
    let mut lacking = Vec::new();
    for (operation, kind) in NEEDED {
        if !is_always_allowed(client, &acls, &user, operation, kind).await? {
            lacking.push(format!("{operation:?} on all {kind}s"));
        }
    }
    Ok(lacking)
}

/// Returns whether an ACL allows an operation on all resources of a kind, and none denies it.
async fn is_always_allowed(
    client: &Client,
    acls: &[Acl],
    user: &Principal,
    operation: Operation,
    kind: ResourceType,
) -> Result<bool> {
    let denials = acls.iter().filter(|it| {
        it.permission == Permission::Deny
            && it.resource_type == kind
            && [operation, Operation::All].contains(&it.operation)
    });
    // Only a broker knows whether the user has the role that a denial names.
    let denied = denials.map(|it| (it.host, it.name.as_str()));
    let access = client.access();
    for (host, name) in [(None, WILDCARD)].into_iter().chain(denied) {
        if !access
            .check(user, host, operation, kind, name)
            .await?
            .allowed
        {
            return Ok(false);
        }
    }
    Ok(true)
}

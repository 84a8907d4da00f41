//! Refuses ACLs with which the operator could not undo them.

use std::collections::{BTreeSet, HashMap};

use anyhow::{Result, bail};
use quipu_auth::Acls;
use quipu_client::Client;
use quipu_model::acl::{Acl, CLUSTER_NAME, Operation, Principal, ResourceType};

use crate::{acl::own_user, connect::ConnectArgs};

fn of_cluster(acls: &BTreeSet<Acl>) -> impl Iterator<Item = &Acl> {
    let all = acls.iter();
    all.filter(|it| it.resource_type == ResourceType::Cluster)
}

/// Fails if the user of this command would lose the right to list or change ACLs. If that user is
/// unknown, no user may lose it.
pub(super) async fn check(
    client: &Client,
    connect: &ConnectArgs,
    before: &BTreeSet<Acl>,
    after: &BTreeSet<Acl>,
) -> Result<()> {
    if of_cluster(before).eq(of_cluster(after)) {
        return Ok(());
    }
    let (access, own) = (client.access(), own_user(connect));
    if let Some(own) = &own {
        let (operation, cluster) = (Operation::Alter, ResourceType::Cluster);
        let decision = access.check(own, None, operation, cluster, CLUSTER_NAME);
        let decision = decision.await?;
        // No ACL restricts a super user.
        if decision.allowed && decision.acl.is_none() {
            return Ok(());
        }
    }
    let mut roles = HashMap::new();
    for user in access.list_users().await? {
        let of_user = user.roles.iter().flat_map(|it| Principal::role(it));
        roles.insert(Principal::user(&user.name)?, Vec::from_iter(of_user));
    }
    let named = || of_cluster(before).chain(of_cluster(after));
    let hosts: BTreeSet<_> = named().map(|it| it.host).chain([None]).collect();
    let [before, after] = [before, after].map(|acls| {
        let mut indexed = Acls::default();
        of_cluster(acls).for_each(|acl| indexed.insert(acl));
        indexed
    });
    // Returns the addresses from which a user can administer the cluster.
    let administers_from = |acls: &Acls, user: &Principal| -> BTreeSet<_> {
        let mut principals = roles.get(user).cloned().unwrap_or_default();
        principals.push(user.clone());
        principals.extend(Principal::user(&format!("CN={}", user.name())));
        let is_allowed = |host: &_| {
            let rights = acls.rights(&principals, *host);
            let allows = |operation| rights.allows(operation, ResourceType::Cluster, CLUSTER_NAME);
            allows(Operation::Alter) && allows(Operation::Describe)
        };
        hosts.iter().copied().filter(is_allowed).collect()
    };
    let loses = |user: &Principal| {
        !administers_from(&before, user).is_subset(&administers_from(&after, user))
    };
    let loser = match own.filter(|own| !administers_from(&before, own).is_empty()) {
        Some(own) => Some(own).filter(loses),
        None => {
            let mut users = named().map(|it| &it.principal).chain(roles.keys());
            users.find(|it| loses(it)).cloned()
        }
    };
    match loser {
        Some(user) => bail!(
            "the ACLs would lock out {user}, which can be the user of this command: let the file allow it alter and describe on the cluster, or apply the file as a super user"
        ),
        None => Ok(()),
    }
}

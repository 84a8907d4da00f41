//! The users and ACLs in the metadata.

mod wire;

use std::{collections::BTreeSet, ops::RangeInclusive, sync::Arc};

use quipu_auth::{
    ExposeSecret, Policy, ScramCredential, ScramHash, SecretString, User, user_principal,
};
use quipu_model::acl::{InvalidAcl, MAX_NAME_BYTES, Permission, Principal};
use quipu_proto::{
    internal::v1::{self as stored, AclsChanged, UserChanged, metadata_record::Record},
    peer::v1::AlterUser,
    v1,
};

pub use self::wire::encode_credential;
pub use self::wire::{decode_acl, encode_acl};
use self::wire::{decode_credential, decode_user, encode_user};
use crate::error::{BrokerError, Reason};

const MAX_USERS: usize = 10_000;
const MAX_ROLES_OF_USER: usize = 64;
const MAX_ACLS: usize = 100_000;
const PASSWORD_BYTES: RangeInclusive<usize> = 1..=1024;
const ACCESS_KEY_BYTES: RangeInclusive<usize> = 16..=1024;

fn invalid(message: String) -> BrokerError {
    BrokerError::new(Reason::InvalidRequest, message)
}

fn check_secret(what: &str, secret: &str, bytes: RangeInclusive<usize>) -> Result<(), BrokerError> {
    if !bytes.contains(&secret.len()) || secret.contains('\0') {
        let (min, max) = bytes.into_inner();
        return Err(invalid(format!(
            "the {what} is invalid: use {min} to {max} bytes without NUL"
        )));
    }
    Ok(())
}

/// Derives the credentials of all SCRAM mechanisms from a password. Those of the `present` user
/// stay if they have this password, so that a deployment which sets it again ends no session.
pub async fn derive_credentials(
    password: SecretString,
    present: User,
) -> Result<Vec<stored::ScramCredential>, BrokerError> {
    check_secret("password", password.expose_secret(), PASSWORD_BYTES)?;
    let derive = move |hash| match present.scram.get(&hash) {
        Some(known) if known.verify_password(&password) => encode_credential(known),
        _ => encode_credential(&ScramCredential::new(hash, &password, rand::random())),
    };
    let deriving = tokio::task::spawn_blocking(move || ScramHash::VALUES.map(derive).into());
    deriving.await.map_err(|_| BrokerError::shutting_down())
}

fn parse_user(name: &str) -> Result<Principal, BrokerError> {
    user_principal(name).map_err(|_| {
        invalid(format!("the user name is invalid: use 1 to {MAX_NAME_BYTES} bytes without control characters, except * and ANONYMOUS"))
    })
}

/// Returns the records for a change of a user.
pub(crate) fn alter_user(policy: &Policy, alter: AlterUser) -> Result<Vec<Record>, BrokerError> {
    let principal = parse_user(&alter.name)?;
    let mut user = match policy.user(&principal) {
        Some(user) if alter.create && !user.scram.is_empty() => {
            return Err(BrokerError::new(
                Reason::UserAlreadyExists,
                format!("{principal} already exists: `quipu user password` changes the password"),
            ));
        }
        None if policy.users().len() >= MAX_USERS => {
            return Err(invalid(format!(
                "the limit of {MAX_USERS} users is reached: delete some, or use tokens"
            )));
        }
        user => user.cloned().unwrap_or_default(),
    };
    let before = encode_user(&principal, &user);
    for hash in alter.remove_scram {
        ScramHash::from_code(hash).and_then(|hash| user.scram.remove(&hash)).ok_or_else(|| {
            BrokerError::new(Reason::UnknownUser, format!("{principal} has no credential for this mechanism: `quipu user list` shows them"))
        })?;
    }
    for credential in &alter.set_scram {
        user.scram.extend([decode_credential(credential)?]);
    }
    match alter.access_key {
        Some(key) if key.is_empty() => user.access_key = None,
        Some(key) => {
            check_secret("access key", &key, ACCESS_KEY_BYTES)?;
            user.access_key = Some(Arc::new(key.into()));
        }
        None => {}
    }
    change_roles(&mut user, &alter.add_roles, &alter.remove_roles)?;
    let after = encode_user(&principal, &user);
    Ok(Vec::from_iter(
        (after != before).then_some(Record::UserChanged(after)),
    ))
}

fn change_roles(user: &mut User, add: &[String], remove: &[String]) -> Result<(), BrokerError> {
    for role in add {
        user.roles.insert(Principal::role(role)?);
    }
    for role in remove {
        user.roles.remove(&Principal::role(role)?);
    }
    if user.roles.len() > MAX_ROLES_OF_USER {
        return Err(invalid(format!(
            "a user can have {MAX_ROLES_OF_USER} roles: remove some"
        )));
    }
    Ok(())
}

/// Returns the records that delete a user. The user may still have a certificate or a token, so it
/// keeps the ACLs that deny it something, and inherits those of its roles.
pub(crate) fn delete_user(policy: &Policy, name: &str) -> Result<Vec<Record>, BrokerError> {
    let principal = parse_user(name)?;
    let roles = policy.user(&principal).map(|user| &user.roles);
    let mut change = AclsChanged::default();
    for mut acl in policy.acls.list() {
        match acl.permission {
            Permission::Allow if acl.principal == principal => {
                change.deleted.push(encode_acl(&acl))
            }
            Permission::Deny if roles.is_some_and(|roles| roles.contains(&acl.principal)) => {
                acl.principal = principal.clone();
                change.created.push(encode_acl(&acl));
            }
            Permission::Allow | Permission::Deny => {}
        }
    }
    let mut records = alter_acls(policy, &change)?;
    if policy.user(&principal).is_some() {
        records.push(Record::UserChanged(encode_user(
            &principal,
            &User::default(),
        )));
    }
    if records.is_empty() {
        return Err(BrokerError::new(
            Reason::UnknownUser,
            format!("{principal} does not exist: `quipu user list` shows the users"),
        ));
    }
    Ok(records)
}

/// Returns the records for a change of ACLs, without the parts that are already in effect.
pub(crate) fn alter_acls(
    policy: &Policy,
    change: &AclsChanged,
) -> Result<Vec<Record>, BrokerError> {
    let select = |acls: &[v1::Acl], exists: bool| {
        let acls: BTreeSet<_> = acls.iter().map(decode_acl).collect::<Result<_, _>>()?;
        let selected = acls
            .iter()
            .filter(|acl| policy.acls.contains(acl) == exists);
        Ok::<_, InvalidAcl>(selected.map(encode_acl).collect())
    };
    let changed = AclsChanged {
        created: select(&change.created, false)?,
        deleted: select(&change.deleted, true)?,
    };
    if policy.acls.count() + changed.created.len() > MAX_ACLS {
        return Err(invalid(format!(
            "the limit of {MAX_ACLS} ACLs is reached: use prefixes or roles"
        )));
    }
    Ok(Vec::from_iter(
        (changed != AclsChanged::default()).then_some(Record::AclsChanged(changed)),
    ))
}

/// Returns the records that create all users and ACLs.
pub(crate) fn to_records(policy: &Policy) -> impl Iterator<Item = Record> {
    let users = policy
        .users()
        .map(|(principal, user)| Record::UserChanged(encode_user(principal, user)));
    let acls = AclsChanged {
        created: policy.acls.list().iter().map(encode_acl).collect(),
        deleted: Vec::new(),
    };
    users.chain([Record::AclsChanged(acls)])
}

pub(crate) fn apply_user(policy: &mut Policy, changed: UserChanged) -> Result<(), BrokerError> {
    decode_user(changed).map(|(principal, user)| policy.set_user(principal, user))
}

pub(crate) fn apply_acls(policy: &mut Policy, changed: &AclsChanged) -> Result<(), BrokerError> {
    for acl in &changed.deleted {
        policy.acls.remove(&decode_acl(acl)?);
    }
    for acl in &changed.created {
        policy.acls.insert(&decode_acl(acl)?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quipu_model::acl::{Acl, Operation, PatternType, ResourceType};

    use super::*;

    #[test]
    fn deleting_a_user_grants_it_nothing() {
        let (ada, role) = (
            Principal::user("ada").unwrap(),
            Principal::role("guests").unwrap(),
        );
        let mut policy = Policy::default();
        policy.set_user(
            ada.clone(),
            User {
                roles: [role.clone()].into(),
                ..User::default()
            },
        );
        for (principal, permission) in [
            (Principal::all_users(), Permission::Allow),
            (role, Permission::Deny),
        ] {
            policy.acls.insert(&Acl {
                principal,
                host: None,
                resource_type: ResourceType::Topic,
                pattern_type: PatternType::Literal,
                name: "payroll".to_owned(),
                operation: Operation::Read,
                permission,
            });
        }
        for record in delete_user(&policy, "ada").unwrap() {
            match record {
                Record::AclsChanged(changed) => apply_acls(&mut policy, &changed).unwrap(),
                Record::UserChanged(changed) => apply_user(&mut policy, changed).unwrap(),
                other => panic!("{other:?}"),
            }
        }
        assert!(policy.user(&ada).is_none());
        assert!(
            !policy
                .rights(&ada, None, &quipu_auth::PrincipalRules::default())
                .allows(Operation::Read, ResourceType::Topic, "payroll")
        );
    }

    #[tokio::test]
    async fn only_another_password_replaces_the_credentials() {
        let first = derive_credentials("one".into(), User::default());
        let first = first.await.unwrap();
        let user = User {
            scram: first
                .iter()
                .map(|it| decode_credential(it).unwrap())
                .collect(),
            ..User::default()
        };
        let same = derive_credentials("one".into(), user.clone()).await;
        assert_eq!(same.unwrap(), first);
        let other = derive_credentials("two".into(), user).await.unwrap();
        assert!(other.iter().all(|it| !first.contains(it)));
    }
}

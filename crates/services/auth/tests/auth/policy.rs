//! The revocation of identities.

use std::sync::Arc;

use quipu_auth::{Identity, Policy, Proof, ScramHash, User};
use quipu_model::acl::Principal;

use crate::{credential, user, with_password};

fn account(password: &str, key: &str) -> User {
    User {
        access_key: Some(Arc::new(key.into())),
        ..with_password(password)
    }
}

/// Returns whether a change ends the sessions with SHA-256, SHA-512 and the access key.
fn revoked_by(name: &str, changed: User) -> [bool; 3] {
    let mut policy = Policy::default();
    policy.set_user(user("ada"), account("secret", "key"));
    policy.set_user(user(name), changed);
    let proofs = [
        Proof::Password(credential(ScramHash::Sha256, "secret")),
        Proof::Password(credential(ScramHash::Sha512, "secret")),
        Proof::AccessKey(Arc::new("key".into())),
    ];
    proofs.map(|proof| {
        policy.is_revoked(&Identity {
            principal: user("ada"),
            proof,
        })
    })
}

#[test]
fn deleting_a_user_ends_its_sessions() {
    assert_eq!(revoked_by("ada", User::default()), [true; 3]);
    assert_eq!(revoked_by("bob", User::default()), [false; 3]);
}

#[test]
fn a_change_ends_only_the_sessions_of_the_changed_credential() {
    assert_eq!(
        revoked_by("ada", account("new", "key")),
        [true, true, false]
    );
    assert_eq!(
        revoked_by("ada", account("secret", "new")),
        [false, false, true]
    );
    assert_eq!(
        revoked_by("ada", with_password("secret")),
        [false, false, true]
    );
    let mut changed = account("secret", "key");
    changed.roles.insert(Principal::role("analysts").unwrap());
    assert_eq!(revoked_by("ada", changed.clone()), [false; 3]);
    changed.scram.remove(&ScramHash::Sha512);
    assert_eq!(revoked_by("ada", changed), [false, true, false]);
}

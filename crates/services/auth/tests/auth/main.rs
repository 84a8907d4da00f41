//! Tests of the public API. `tests/mutants` checks that they detect weakened code.
#![allow(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod certificates;
mod credentials;
mod policy;
mod rights;
mod scram;
mod tokens;

use std::sync::Arc;

use quipu_auth::{ScramCredential, ScramHash, User};
use quipu_model::acl::Principal;

fn user(name: &str) -> Principal {
    Principal::user(name).unwrap()
}

fn credential(hash: ScramHash, password: &str) -> Arc<ScramCredential> {
    Arc::new(ScramCredential::new(hash, &password.into(), [7; 24]))
}

fn with_password(password: &str) -> User {
    User {
        scram: ScramHash::VALUES
            .map(|hash| (hash, credential(hash, password)))
            .into(),
        ..User::default()
    }
}

//! DescribeUserScramCredentials and AlterUserScramCredentials (KIP-554).

use std::collections::BTreeMap;

use quipu_broker::{
    Reason,
    api::{ScramCredential, ScramHash, UserChange, UserDescription},
};
use quipu_model::acl::{Operation, Principal};

use super::{api_error, error_fields};
use crate::{
    client::Client,
    error::ErrorCode,
    settings::ApiError,
    wire::{
        Text,
        messages::{
            alter_user_scram_credentials_request::{AlterUserScramCredentialsRequest, Upsertion},
            alter_user_scram_credentials_response::{
                AlterUserScramCredentialsResponse, AlteredUser,
            },
            describe_user_scram_credentials_request::{
                DescribeUserScramCredentialsRequest, RequestedUser,
            },
            describe_user_scram_credentials_response::{
                DescribeUserScramCredentialsResponse, DescribedCredential, DescribedUser,
            },
        },
    },
};

pub(crate) async fn describe_user_scram_credentials(
    client: &Client,
    request: DescribeUserScramCredentialsRequest,
    _version: i16,
) -> DescribeUserScramCredentialsResponse {
    let requested = request.users.unwrap_or_default();
    let users = client.session.access().users().map_err(api_error);
    let (error_code, error_message) = error_fields(&users);
    let refused = |user: &RequestedUser| DescribedUser {
        user: user.name.clone(),
        error_code,
        ..DescribedUser::default()
    };
    DescribeUserScramCredentialsResponse {
        error_code,
        error_message,
        results: match users {
            Ok(users) => describe(&users, &requested),
            Err(_) => requested.iter().map(refused).collect(),
        },
        ..DescribeUserScramCredentialsResponse::default()
    }
}

/// Describes the requested users. An empty list means all users that have a password.
fn describe(users: &[UserDescription], requested: &[RequestedUser]) -> Vec<DescribedUser> {
    let known = users.iter().filter(|user| !user.scram.is_empty());
    let known: BTreeMap<_, _> = known.map(|user| (user.principal.name(), user)).collect();
    if requested.is_empty() {
        return known
            .into_iter()
            .map(|(name, user)| described(name, Ok(user)))
            .collect();
    }
    let mut counts = BTreeMap::<&str, usize>::new();
    for user in requested {
        *counts.entry(&user.name).or_default() += 1;
    }
    let results = counts.into_iter().map(|(name, count)| {
        let user = match (count, known.get(name)) {
            (1, Some(user)) => Ok(*user),
            (1, None) => Err((
                ErrorCode::ResourceNotFound,
                "the user has no password".to_owned(),
            )),
            _ => Err((
                ErrorCode::DuplicateResource,
                "the request contains the user more than once".to_owned(),
            )),
        };
        described(name, user)
    });
    results.collect()
}

fn described(name: &str, user: Result<&UserDescription, ApiError>) -> DescribedUser {
    let (error_code, error_message) = error_fields(&user);
    let credentials = user.into_iter().flat_map(|user| &user.scram);
    let credentials = credentials.map(|(hash, iterations)| DescribedCredential {
        mechanism: hash.code(),
        iterations: *iterations as i32,
    });
    DescribedUser {
        user: name.into(),
        error_code,
        error_message,
        credentials: credentials.collect(),
    }
}

/// The changes of one user. They are applied together or not at all.
#[derive(Default)]
struct Changes {
    deleted_mechanisms: Vec<i8>,
    upsertions: Vec<Upsertion>,
}

pub(crate) async fn alter_user_scram_credentials(
    client: &Client,
    request: AlterUserScramCredentialsRequest,
    _version: i16,
) -> AlterUserScramCredentialsResponse {
    // The client's own user comes last, because a new password ends the session.
    let own = client.user().name();
    let key = |name: &Text| (**name == *own, name.clone());
    let mut users = BTreeMap::<_, Changes>::new();
    for deletion in request.deletions {
        let changes = users.entry(key(&deletion.name)).or_default();
        changes.deleted_mechanisms.push(deletion.mechanism);
    }
    for upsertion in request.upsertions {
        let changes = users.entry(key(&upsertion.name)).or_default();
        changes.upsertions.push(upsertion);
    }
    let mut results = Vec::with_capacity(users.len());
    for ((_, user), changes) in users {
        let (error_code, error_message) = error_fields(&alter(client, &user, changes).await);
        results.push(AlteredUser {
            user,
            error_code,
            error_message,
        });
    }
    AlterUserScramCredentialsResponse {
        results,
        ..AlterUserScramCredentialsResponse::default()
    }
}

async fn alter(client: &Client, name: &str, changes: Changes) -> Result<(), ApiError> {
    let session = &client.session;
    session
        .access()
        .check_security_admin(Operation::Alter)
        .map_err(api_error)?;
    let altered = session.access().alter_user(parse(name, changes)?).await;
    altered.map_err(|error| match error.reason {
        Reason::InvalidRequest => unacceptable(error.message),
        _ => api_error(error),
    })
}

fn parse(name: &str, changes: Changes) -> Result<UserChange, ApiError> {
    Principal::user(name).map_err(unacceptable)?;
    let mut seen = Vec::new();
    let mut parse_hash = |mechanism: i8| {
        let hash = ScramHash::from_code(mechanism.into()).ok_or_else(|| {
            let message = "the mechanism is unknown: use SCRAM-SHA-256 or SCRAM-SHA-512";
            (ErrorCode::UnsupportedSaslMechanism, message.to_owned())
        })?;
        if seen.contains(&hash) {
            let message = "the request changes the same credential more than once";
            return Err((ErrorCode::DuplicateResource, message.to_owned()));
        }
        seen.push(hash);
        Ok(hash)
    };
    let mut change = UserChange {
        name: name.to_owned(),
        ..UserChange::default()
    };
    for mechanism in changes.deleted_mechanisms {
        change.remove_scram.push(parse_hash(mechanism)?);
    }
    for given in changes.upsertions {
        let credential = ScramCredential::from_salted_password(
            parse_hash(given.mechanism)?,
            u32::try_from(given.iterations).unwrap_or(0),
            &given.salt,
            &given.salted_password,
        );
        change.set_scram.push(credential.map_err(unacceptable)?);
    }
    Ok(change)
}

fn unacceptable(error: impl ToString) -> ApiError {
    (ErrorCode::UnacceptableCredential, error.to_string())
}

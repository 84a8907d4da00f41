//! The encoding of users and ACLs in the metadata. gRPC clients use the same encoding of ACLs.

use std::sync::Arc;

use bytes::Bytes;
use quipu_auth::{ExposeSecret, ScramCredential, ScramHash, User};
use quipu_model::acl::{
    Acl, InvalidAcl, Operation, PatternType, Permission, Principal, ResourceType,
};
use quipu_proto::{
    internal::v1::{self as stored, UserChanged},
    v1,
};

use crate::error::{BrokerError, Reason};

/// Converts an ACL to its message.
pub fn encode_acl(acl: &Acl) -> v1::Acl {
    v1::Acl {
        principal: acl.principal.to_string(),
        host: acl.host.map(|host| host.to_string()).unwrap_or_default(),
        resource_type: acl.resource_type.code().into(),
        name: acl.name.clone(),
        prefixed: acl.pattern_type == PatternType::Prefixed,
        operation: acl.operation.code().into(),
        deny: acl.permission == Permission::Deny,
    }
}

/// Converts a message to its ACL.
///
/// # Errors
/// Returns an error if a field is invalid.
pub fn decode_acl(message: &v1::Acl) -> Result<Acl, InvalidAcl> {
    let acl = Acl {
        principal: message.principal.parse()?,
        host: Acl::parse_host(&message.host)?,
        resource_type: ResourceType::from_code(message.resource_type)?,
        pattern_type: if message.prefixed {
            PatternType::Prefixed
        } else {
            PatternType::Literal
        },
        name: message.name.clone(),
        operation: Operation::from_code(message.operation)?,
        permission: if message.deny {
            Permission::Deny
        } else {
            Permission::Allow
        },
    };
    acl.validate().map(|()| acl)
}

pub fn encode_credential(credential: &ScramCredential) -> stored::ScramCredential {
    let [stored_key, server_key] = credential.keys().clone().map(Bytes::from);
    stored::ScramCredential {
        hash: credential.hash().code().into(),
        iterations: credential.iterations(),
        salt: Bytes::copy_from_slice(credential.salt()),
        stored_key,
        server_key,
    }
}

pub(super) fn decode_credential(
    message: &stored::ScramCredential,
) -> Result<(ScramHash, Arc<ScramCredential>), BrokerError> {
    let hash = ScramHash::from_code(message.hash).ok_or_else(|| {
        BrokerError::new(
            Reason::InvalidRequest,
            "the SCRAM mechanism is unknown: use SCRAM-SHA-256 or SCRAM-SHA-512",
        )
    })?;
    let keys = [&message.stored_key, &message.server_key].map(|key| key[..].into());
    let credential = ScramCredential::from_keys(hash, message.iterations, &message.salt, keys)
        .map_err(|error| BrokerError::new(Reason::InvalidRequest, error.to_string()))?;
    Ok((hash, Arc::new(credential)))
}

pub(super) fn encode_user(principal: &Principal, user: &User) -> UserChanged {
    UserChanged {
        name: principal.name().to_owned(),
        scram: user
            .scram
            .values()
            .map(|it| encode_credential(it))
            .collect(),
        access_key: user
            .access_key
            .as_ref()
            .map_or("", |key| key.expose_secret())
            .to_owned(),
        roles: user
            .roles
            .iter()
            .map(|role| role.name().to_owned())
            .collect(),
    }
}

pub(super) fn decode_user(message: UserChanged) -> Result<(Principal, User), BrokerError> {
    let user = User {
        scram: message
            .scram
            .iter()
            .map(decode_credential)
            .collect::<Result<_, _>>()?,
        access_key: (!message.access_key.is_empty()).then(|| Arc::new(message.access_key.into())),
        roles: message
            .roles
            .iter()
            .map(|role| Principal::role(role))
            .collect::<Result<_, _>>()?,
    };
    Ok((Principal::user(&message.name)?, user))
}

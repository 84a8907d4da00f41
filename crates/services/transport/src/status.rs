//! The gRPC status of a failed request.

use std::collections::HashMap;

use prost::Message;
use prost_types::Any;
use quipu_proto::v1;
use tonic::{Code, Status, metadata::MetadataValue};
use tonic_types::pb;

/// The `domain` of the `ErrorInfo` detail.
const DOMAIN: &str = "quipu.dev";

/// Creates the status of a request that exceeds a limit. The request had no effect.
pub(crate) fn overloaded(message: String) -> Status {
    refusal(
        Code::ResourceExhausted,
        v1::ErrorReason::Overloaded,
        message,
    )
}

/// Creates the status of a call that lacks authentication.
pub fn unauthenticated(message: String) -> Status {
    let reason = v1::ErrorReason::Unauthenticated;
    let mut status = refusal(Code::Unauthenticated, reason, message);
    // Without this header, clients conclude that their credentials expired during the call.
    let challenge = MetadataValue::from_static(r#"Basic realm="quipu", Bearer"#);
    status.metadata_mut().insert("www-authenticate", challenge);
    status
}

pub(crate) fn forbidden(message: String) -> Status {
    refusal(
        Code::PermissionDenied,
        v1::ErrorReason::ClusterForbidden,
        message,
    )
}

fn refusal(code: Code, reason: v1::ErrorReason, message: String) -> Status {
    let error = v1::Error {
        reason: reason.into(),
        retryable: reason == v1::ErrorReason::Overloaded,
        outcome: v1::Outcome::Definite.into(),
        leader: None,
        conflict_offset: None,
        message,
    };
    error_status(code, &error)
}

/// Creates a status with a `google.rpc.ErrorInfo` and a `quipu.v1.Error` as details.
pub fn error_status(code: Code, error: &v1::Error) -> Status {
    let message = error.message.clone();
    let mut metadata = HashMap::from([
        ("retryable".to_owned(), error.retryable.to_string()),
        (
            "outcome".to_owned(),
            error.outcome().as_str_name().to_owned(),
        ),
    ]);
    if let Some(leader) = &error.leader {
        metadata.insert("leader_id".to_owned(), leader.id.to_string());
        metadata.insert("leader_address".to_owned(), leader.address.clone());
    }
    if let Some(offset) = error.conflict_offset {
        metadata.insert("conflict_offset".to_owned(), offset.to_string());
    }
    let info = pb::ErrorInfo {
        reason: error.reason().as_str_name().to_owned(),
        domain: DOMAIN.to_owned(),
        metadata,
    };
    let details = pb::Status {
        code: code.into(),
        message: message.clone(),
        details: vec![
            any("google.rpc.ErrorInfo", &info),
            any("quipu.v1.Error", error),
        ],
    };
    Status::with_details(code, message, details.encode_to_vec().into())
}

/// Returns the error in the details of a status that [`error_status`] has created.
pub fn status_error(status: &Status) -> Option<v1::Error> {
    let details = pb::Status::decode(status.details()).ok()?.details;
    let error = details
        .iter()
        .find(|it| it.type_url.ends_with("/quipu.v1.Error"))?;
    v1::Error::decode(&error.value[..]).ok()
}

fn any(name: &str, message: &impl Message) -> Any {
    Any {
        type_url: format!("type.googleapis.com/{name}"),
        value: message.encode_to_vec(),
    }
}

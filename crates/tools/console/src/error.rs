//! The error of a request.

use std::fmt::Display;

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use quipu_client::{ErrorKind, ErrorReason, Offset, Outcome};
use serde_json::json;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Clone, Debug)]
pub(crate) struct Error {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    pub(crate) outcome: Outcome,
    /// Whether the change needs the confirmation of a new plan.
    pub(crate) needs_plan: bool,
    /// The offset of the record that has prevented a conditional append.
    conflict: Option<Offset>,
}

impl Error {
    pub(crate) fn new(status: StatusCode, message: impl Display) -> Self {
        Self {
            status,
            message: message.to_string(),
            outcome: Outcome::Definite,
            needs_plan: false,
            conflict: None,
        }
    }

    pub(crate) fn invalid(message: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn not_found(message: impl Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub(crate) fn unavailable(message: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// Marks the error of a step that changes nothing.
    pub(crate) fn definite(self) -> Self {
        Self {
            outcome: Outcome::Definite,
            ..self
        }
    }

    /// Marks the error of a change that has partly taken effect, or may have.
    pub(crate) fn indefinite(self) -> Self {
        Self {
            outcome: Outcome::Indefinite,
            ..self
        }
    }
}

impl From<quipu_client::Error> for Error {
    fn from(error: quipu_client::Error) -> Self {
        use ErrorReason::*;
        if let Some(loss) = error.loss() {
            return Self::invalid(format_args!(
                "{loss}: use skip_deleted=true to continue without them"
            ));
        }
        let status = match error.kind() {
            _ if error.is_forbidden() => StatusCode::FORBIDDEN,
            ErrorKind::Broker(Unauthenticated) => {
                let message = "log in with a password or a token: the console cannot use a client certificate";
                return Self::new(StatusCode::UNAUTHORIZED, message);
            }
            ErrorKind::Broker(
                UnknownTopic | UnknownPartition | UnknownGroup | UnknownTransactionalId,
            ) => StatusCode::NOT_FOUND,
            _ if error.conflict().is_some() => StatusCode::PRECONDITION_FAILED,
            ErrorKind::Broker(
                TopicAlreadyExists | GroupNotEmpty | ConfirmationRequired | KeyConflict | KeyMoved,
            ) => StatusCode::CONFLICT,
            ErrorKind::Broker(BatchTooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
            _ if error.is_retryable() => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::Broker(Internal | StorageFailed | PartitionDamaged) => {
                StatusCode::BAD_GATEWAY
            }
            ErrorKind::Broker(_) | ErrorKind::InvalidArgument => StatusCode::BAD_REQUEST,
            _ => StatusCode::BAD_GATEWAY,
        };
        Self {
            outcome: error.outcome(),
            needs_plan: error.is(ConfirmationRequired),
            conflict: error.conflict(),
            ..Self::new(status, error)
        }
    }
}

/// The response has the error as an extension, so that a page can replace its JSON body.
impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let mut body = json!({
            "error": self.message,
            "retryable": self.status == StatusCode::SERVICE_UNAVAILABLE,
            "may_have_happened": self.outcome == Outcome::Indefinite,
        });
        if let Some(offset) = self.conflict {
            body["conflict_offset"] = json!(offset.get());
        }
        let kind = [(header::CONTENT_TYPE, "application/json")];
        let mut response = (self.status, kind, format!("{body}\n")).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"quipu\"");
            let headers = response.headers_mut();
            headers.insert(header::WWW_AUTHENTICATE, challenge);
        }
        response.extensions_mut().insert(self);
        response
    }
}

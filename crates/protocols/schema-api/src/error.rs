//! The body of an error response.

use http::StatusCode;
use quipu_broker::{BrokerError, api::SchemaError};
use quipu_transport::BodyError;
use serde::Serialize;

pub(crate) type Result<T> = std::result::Result<T, ApiError>;

#[derive(Debug, Serialize)]
pub(crate) struct ApiError {
    /// An HTTP status, which can have two more digits.
    error_code: u32,
    message: String,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            error_code: status.as_u16().into(),
            message: message.into(),
        }
    }

    pub(crate) fn status(&self) -> u16 {
        match self.error_code {
            status @ ..1000 => status as u16,
            code => (code / 100) as u16,
        }
    }
}

impl From<StatusCode> for ApiError {
    fn from(status: StatusCode) -> Self {
        Self::new(status, format!("HTTP {status}"))
    }
}

impl From<SchemaError> for ApiError {
    fn from(error: SchemaError) -> Self {
        Self {
            error_code: error.code.number(),
            message: error.cause.message,
        }
    }
}

impl From<BrokerError> for ApiError {
    fn from(error: BrokerError) -> Self {
        SchemaError::from(error).into()
    }
}

impl From<BodyError> for ApiError {
    fn from(error: BodyError) -> Self {
        let status = match error {
            BodyError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            BodyError::Incomplete(_) => StatusCode::BAD_REQUEST,
            BodyError::Late => StatusCode::REQUEST_TIMEOUT,
            BodyError::Stalled => StatusCode::TOO_MANY_REQUESTS,
        };
        Self::new(status, error.to_string())
    }
}

impl From<serde_json::Error> for ApiError {
    fn from(error: serde_json::Error) -> Self {
        let status = if error.is_data() {
            StatusCode::UNPROCESSABLE_ENTITY
        } else {
            StatusCode::BAD_REQUEST
        };
        // The error can repeat a long value.
        let problem = error.to_string();
        Self::new(
            status,
            format!("the JSON of the request is invalid: {problem:.256}"),
        )
    }
}

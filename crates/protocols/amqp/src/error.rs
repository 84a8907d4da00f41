//! The errors that close a channel or a connection.

use quipu_broker::{
    BrokerError,
    api::amqp::{ExchangeError, Malformed, Refusal},
};

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// A reply code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    ConnectionForced = 320,
    AccessRefused = 403,
    NotFound = 404,
    ResourceLocked = 405,
    PreconditionFailed = 406,
    FrameError = 501,
    SyntaxError = 502,
    CommandInvalid = 503,
    ChannelError = 504,
    UnexpectedFrame = 505,
    ResourceError = 506,
    NotAllowed = 530,
    NotImplemented = 540,
    InternalError = 541,
}

#[derive(Clone, Debug)]
pub struct Error {
    pub(crate) code: Code,
    pub(crate) message: String,
    /// The class and the method that have caused the error, or zeros.
    pub(crate) method: (u16, u16),
}

impl Code {
    /// Returns whether the client has done nothing to cause the error.
    pub(crate) fn is_brokers_fault(self) -> bool {
        matches!(self, Self::ConnectionForced | Self::InternalError)
    }

    pub(crate) fn error(self, message: impl Into<String>) -> Error {
        Error {
            code: self,
            message: message.into(),
            method: (0, 0),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::ConnectionForced => "CONNECTION_FORCED",
            Self::AccessRefused => "ACCESS_REFUSED",
            Self::NotFound => "NOT_FOUND",
            Self::ResourceLocked => "RESOURCE_LOCKED",
            Self::PreconditionFailed => "PRECONDITION_FAILED",
            Self::FrameError => "FRAME_ERROR",
            Self::SyntaxError => "SYNTAX_ERROR",
            Self::CommandInvalid => "COMMAND_INVALID",
            Self::ChannelError => "CHANNEL_ERROR",
            Self::UnexpectedFrame => "UNEXPECTED_FRAME",
            Self::ResourceError => "RESOURCE_ERROR",
            Self::NotAllowed => "NOT_ALLOWED",
            Self::NotImplemented => "NOT_IMPLEMENTED",
            Self::InternalError => "INTERNAL_ERROR",
        }
    }
}

impl Error {
    /// Names the cause, unless the error has one.
    pub(crate) fn during(mut self, method: (u16, u16)) -> Self {
        if self.method == (0, 0) {
            self.method = method;
        }
        self
    }

    pub(crate) fn closes_only_channel(&self) -> bool {
        (400..500).contains(&(self.code as u16))
    }

    /// Returns the reply text, which has at most 255 bytes.
    pub(crate) fn text(&self) -> String {
        let mut text = format!("{} - {}", self.code.name(), self.message);
        text.truncate(text.floor_char_boundary(u8::MAX.into()));
        text
    }
}

impl From<ExchangeError> for Error {
    fn from(error: ExchangeError) -> Self {
        let code = match error.refusal {
            Refusal::NotFound => Code::NotFound,
            Refusal::AccessRefused => Code::AccessRefused,
            Refusal::Locked => Code::ResourceLocked,
            Refusal::Precondition | Refusal::Full => Code::PreconditionFailed,

            Refusal::Unauthenticated => Code::ConnectionForced,
            Refusal::Unavailable => Code::InternalError,
        };
        code.error(error.message)
    }
}

impl From<BrokerError> for Error {
    fn from(error: BrokerError) -> Self {
        ExchangeError::from(error).into()
    }
}

impl From<Malformed> for Error {
    fn from(error: Malformed) -> Self {
        let code = match error {
            Malformed::NotText => Code::SyntaxError,
            _ => Code::FrameError,
        };
        code.error(format!("cannot decode the frame: {error}"))
    }
}

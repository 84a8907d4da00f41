//! The errors of commands. Programs compare their texts with those of Redis.

use quipu_broker::{
    BrokerError, Outcome, Reason,
    api::redis::{StreamError, keyspace},
};

use crate::wire::Value;

/// A valid write never fails with `ERR`, for which phpredis throws no exception. The codes of Redis
/// would not do either: go-redis and Sidekiq repeat a write after `NOREPLICAS`.
const INDEFINITE: &str = "UNKNOWN the command may have taken effect:";
const MAX_SHOWN_BYTES: usize = 128;

pub(crate) type Reply = Result<Value, Error>;

/// The code of the error, and its text.
#[derive(Clone, Debug)]
pub(crate) struct Error(pub(crate) String);

/// Returns a client's word for an error.
pub(crate) fn shown(word: &[u8]) -> impl std::fmt::Display {
    String::from_utf8_lossy(&word[..word.len().min(MAX_SHOWN_BYTES)])
}

impl Error {
    pub(crate) fn new(text: impl std::fmt::Display) -> Self {
        Self(format!("ERR {text}"))
    }

    /// Creates the error for a valid command that has not run.
    pub(crate) fn refused(text: impl std::fmt::Display) -> Self {
        Self(format!("REFUSED {text}"))
    }

    /// Replaces the code `ERR`, for a command that Redis would have run.
    pub(crate) fn into_refusal(self) -> Self {
        self.0
            .strip_prefix("ERR ")
            .map(Self::refused)
            .unwrap_or(self)
    }

    /// Returns whether an operator should learn of the error.
    pub(crate) fn is_refusal(&self) -> bool {
        let codes = ["OOM ", "REFUSED ", "TRYAGAIN ", INDEFINITE];
        codes.iter().any(|it| self.0.starts_with(it))
    }

    pub(crate) fn is_indefinite(&self) -> bool {
        self.0.starts_with(INDEFINITE)
    }

    /// Returns the error for a command whose earlier part has taken effect.
    pub(crate) fn after_effect(self) -> Self {
        match self.0.split_once(' ') {
            Some(("OOM" | "REFUSED" | "TRYAGAIN", cause)) => Self(format!("{INDEFINITE} {cause}")),
            _ => self,
        }
    }

    pub(crate) fn syntax() -> Self {
        Self::new("syntax error")
    }

    pub(crate) fn arity(command: &str) -> Self {
        Self::new(format!("wrong number of arguments for '{command}' command"))
    }

    pub(crate) fn unauthenticated() -> Self {
        Self("NOAUTH Authentication required.".into())
    }
}

impl From<BrokerError> for Error {
    fn from(error: BrokerError) -> Self {
        let code = match error.reason {
            _ if error.outcome == Outcome::Indefinite => INDEFINITE,
            Reason::Unauthenticated => "NOAUTH",
            Reason::TopicForbidden | Reason::GroupForbidden | Reason::ClusterForbidden => "NOPERM",
            Reason::GroupLimit | Reason::DiskFull | Reason::QueueFull | Reason::BatchTooLarge => {
                "OOM"
            }
            reason if reason.is_retryable() => "TRYAGAIN",
            Reason::InvalidRequest | Reason::InvalidTopicName => "ERR",
            _ => "REFUSED",
        };
        Self(format!("{code} {}", error.message))
    }
}

impl From<keyspace::Error> for Error {
    fn from(error: keyspace::Error) -> Self {
        Self(error.0)
    }
}

impl From<StreamError> for Error {
    fn from(error: StreamError) -> Self {
        match error {
            StreamError::NoStream => Self::new("no such key"),
            StreamError::NoGroup => Self("NOGROUP No such consumer group".into()),
            StreamError::WrongType => {
                Self("WRONGTYPE Operation against a key holding the wrong kind of value".into())
            }
            StreamError::Failed(error) => error.into(),
        }
    }
}

/// Gives a missing stream or group the meaning that it has in a command.
pub(crate) trait OrMissing<T> {
    fn or_missing(self, missing: impl FnOnce() -> Result<T, Error>) -> Result<T, Error>;
}

impl<T> OrMissing<T> for Result<T, StreamError> {
    fn or_missing(self, missing: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        match self {
            Err(StreamError::NoStream | StreamError::NoGroup) => missing(),
            other => Ok(other?),
        }
    }
}

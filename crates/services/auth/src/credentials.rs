//! The mechanisms, and the credentials that a client sends in one message.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine, prelude::BASE64_STANDARD};
use quipu_model::acl::Principal;
use secrecy::{SecretString, zeroize::Zeroizing};

use crate::{
    error::AuthenticationError::{self, Malformed},
    names::{Gs2Header, user_principal},
    scram::ScramHash,
};

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    Scram(ScramHash),
    Plain,
    OAuthBearer,
}

impl Mechanism {
    /// Returns the name in the IANA registry.
    pub fn name(self) -> &'static str {
        match self {
            Self::Scram(ScramHash::Sha256) => "SCRAM-SHA-256",
            Self::Scram(ScramHash::Sha512) => "SCRAM-SHA-512",
            Self::Plain => "PLAIN",
            Self::OAuthBearer => "OAUTHBEARER",
        }
    }
}

/// Credentials that are not verified yet. They must travel over TLS.
#[derive(Debug)]
pub enum Credentials {
    Password {
        user: Principal,
        password: SecretString,
    },
    Token {
        token: SecretString,
        /// The user that the token must name.
        acts_as: Option<Principal>,
    },
}

impl Credentials {
    /// Parses the message of PLAIN (RFC 4616).
    ///
    /// # Errors
    /// Returns an error if the message is malformed or names two users.
    pub fn from_plain(message: &[u8]) -> Result<Self, AuthenticationError> {
        let (acts_as, rest) = text(message)?.split_once('\0').ok_or(Malformed)?;
        let (user, password) = rest.split_once('\0').ok_or(Malformed)?;
        if !acts_as.is_empty() && acts_as != user {
            return Err(AuthenticationError::OtherUser);
        }
        Self::password(user, password)
    }

    /// Parses the first message of OAUTHBEARER (RFC 7628). Extensions are ignored.
    ///
    /// # Errors
    /// Returns an error if the message contains no token.
    pub fn from_oauthbearer(message: &[u8]) -> Result<Self, AuthenticationError> {
        let (Gs2Header { acts_as, .. }, pairs) = Gs2Header::split(text(message)?)?;
        let value = pairs
            .split('\x01')
            .find_map(|pair| pair.strip_prefix("auth="));
        let token = value
            .and_then(|value| strip_scheme(value, "Bearer"))
            .ok_or(Malformed)?
            .into();
        Ok(Self::Token { token, acts_as })
    }

    /// Parses the value of an `Authorization` header (RFC 7617 and RFC 6750).
    ///
    /// # Errors
    /// Returns an error if the value is malformed, or its scheme is not `Basic` or `Bearer`.
    pub fn from_header(value: &[u8]) -> Result<Self, AuthenticationError> {
        let value = text(value)?;
        if let Some(token) = strip_scheme(value, "Bearer") {
            return Ok(Self::Token {
                token: token.into(),
                acts_as: None,
            });
        }
        let encoded = strip_scheme(value, "Basic").ok_or(Malformed)?;
        let decoded = Zeroizing::new(BASE64_STANDARD.decode(encoded).map_err(|_| Malformed)?);
        let (user, password) = text(&decoded)?.split_once(':').ok_or(Malformed)?;
        Self::password(user, password)
    }

    fn password(user: &str, password: &str) -> Result<Self, AuthenticationError> {
        Ok(Self::Password {
            user: user_principal(user)?,
            password: password.into(),
        })
    }
}

/// Recognizes an `Authorization` header. It can be stored and compared in place of the secret.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct HeaderDigest([u8; 32]);

impl HeaderDigest {
    /// Returns the SHA-256 of a header's value.
    pub fn of(value: &[u8]) -> Self {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest(&SHA256, value).as_ref());
        Self(bytes)
    }
}

impl fmt::Debug for HeaderDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HeaderDigest")
    }
}

fn text(message: &[u8]) -> Result<&str, AuthenticationError> {
    str::from_utf8(message).map_err(|_| Malformed)
}

fn strip_scheme<'a>(value: &'a str, scheme: &str) -> Option<&'a str> {
    let (given, rest) = value.split_once(' ')?;
    given.eq_ignore_ascii_case(scheme).then(|| rest.trim())
}

//! Verifies requests as [Standard Webhooks](https://www.standardwebhooks.com) specifies.

use std::str::FromStr;

use aws_lc_rs::{constant_time::verify_slices_are_equal, hmac};
use base64::{Engine, prelude::BASE64_STANDARD};
use http::HeaderMap;
use secrecy::{ExposeSecret, SecretString};

use crate::producer::now;

const PREFIX: &str = "whsec_";
/// The maximum difference between a request's timestamp and the local time. It limits replays.
const MAX_AGE_SECONDS: u64 = 300;

/// Why a secret or a request is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WebhookError {
    /// A text is not a secret.
    #[error("the signing secret is invalid: use whsec_ followed by 24 to 64 bytes in Base64")]
    InvalidSecret,
    /// The request lacks this header, or its value is malformed.
    #[error("the header {0} is missing or malformed: the request is not a signed webhook")]
    InvalidHeader(&'static str),
    /// The request is a replay, or a clock is wrong.
    #[error("the request's time differs from this host's by more than 5 minutes: check the clocks")]
    Outdated,
    /// The request was changed, or signed with another secret.
    #[error("the signature is wrong: check the secret, and verify the body before you parse it")]
    WrongSignature,
}

/// The secret that a push subscription and its endpoint share. Its text is `whsec_` followed by 24
/// to 64 bytes in Base64. [`ExposeSecret`] returns the text, and `Debug` hides it.
#[derive(Clone, Debug)]
pub struct WebhookSecret {
    text: SecretString,
    key: Box<hmac::Key>,
}

impl WebhookSecret {
    /// Creates a secret of 32 random bytes.
    pub fn generate() -> Self {
        Self::new(&rand::random::<[u8; 32]>())
    }

    fn new(key: &[u8]) -> Self {
        Self {
            text: format!("{PREFIX}{}", BASE64_STANDARD.encode(key)).into(),
            key: Box::new(hmac::Key::new(hmac::HMAC_SHA256, key)),
        }
    }

    /// Checks that this secret has signed a request within five minutes of now. Returns its
    /// `webhook-id`, which is the same for all attempts to deliver a record.
    ///
    /// # Errors
    /// Returns an error if the request is not authentic. Do not process it then.
    pub fn verify<'a>(&self, headers: &'a HeaderMap, body: &[u8]) -> Result<&'a str, WebhookError> {
        self.verify_at(headers, body, now().get() / 1000)
    }

    fn verify_at<'a>(
        &self,
        headers: &'a HeaderMap,
        body: &[u8],
        now_seconds: i64,
    ) -> Result<&'a str, WebhookError> {
        let header = |name: &'static str| {
            let text = headers.get(name).and_then(|value| value.to_str().ok());
            text.ok_or(WebhookError::InvalidHeader(name))
        };
        let id = header("webhook-id")?;
        let seconds: i64 = header("webhook-timestamp")?
            .parse()
            .map_err(|_| WebhookError::InvalidHeader("webhook-timestamp"))?;
        if seconds.abs_diff(now_seconds) > MAX_AGE_SECONDS {
            return Err(WebhookError::Outdated);
        }
        let mut expected = hmac::Context::with_key(&self.key);
        expected.update(format!("{id}.{seconds}.").as_bytes());
        expected.update(body);
        let expected = expected.sign();
        header("webhook-signature")?
            .split(' ')
            .filter_map(|signature| BASE64_STANDARD.decode(signature.strip_prefix("v1,")?).ok())
            .any(|signature| verify_slices_are_equal(&signature, expected.as_ref()).is_ok())
            .then_some(id)
            .ok_or(WebhookError::WrongSignature)
    }
}

impl FromStr for WebhookSecret {
    type Err = WebhookError;

    fn from_str(text: &str) -> Result<Self, WebhookError> {
        text.strip_prefix(PREFIX)
            .and_then(|key| BASE64_STANDARD.decode(key).ok())
            .filter(|key| (24..=64).contains(&key.len()))
            .map(|key| Self::new(&key))
            .ok_or(WebhookError::InvalidSecret)
    }
}

impl ExposeSecret<str> for WebhookSecret {
    fn expose_secret(&self) -> &str {
        self.text.expose_secret()
    }
}

#[cfg(test)]
mod tests {
    use super::{HeaderMap, WebhookError::*, WebhookSecret};

    const SECRET: &str = "whsec_MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
    /// The Python package `standardwebhooks` computes this signature.
    const SIGNATURE: &str = "v1,HLObSbRZgfSPlNti2BBvtsSSS9qva75zvgjqGocxFjQ=";
    const TIME: i64 = 1_800_000_000;

    #[test]
    fn webhook_secret_accepts_only_recent_and_unchanged_requests() {
        let secret: WebhookSecret = SECRET.parse().unwrap();
        let verify = |(name, value): (&'static str, &str), body: &str, now| {
            let mut headers = HeaderMap::new();
            headers.insert("webhook-id", "msg_1".parse().unwrap());
            headers.insert("webhook-timestamp", TIME.into());
            headers.insert("webhook-signature", SIGNATURE.parse().unwrap());
            headers.insert(name, value.parse().unwrap());
            secret.verify_at(&headers, body.as_bytes(), now).err()
        };
        let same = ("webhook-id", "msg_1");
        assert_eq!(verify(same, "2 apples", TIME + 300), None);
        assert_eq!(verify(same, "2 apples", TIME + 301), Some(Outdated));
        assert_eq!(verify(same, "2 apples", TIME - 301), Some(Outdated));
        assert_eq!(verify(same, "3 apples", TIME), Some(WrongSignature));
        let several = format!("v1,AAAA {SIGNATURE}");
        for (name, value, error) in [
            ("webhook-signature", &*several, None),
            ("webhook-signature", "v1,", Some(WrongSignature)),
            ("webhook-id", "msg_2", Some(WrongSignature)),
            ("webhook-timestamp", "1800000001", Some(WrongSignature)),
            (
                "webhook-timestamp",
                "now",
                Some(InvalidHeader("webhook-timestamp")),
            ),
        ] {
            assert_eq!(verify((name, value), "2 apples", TIME), error, "{value}");
        }
        assert!(!format!("{secret:?}").contains(&SECRET[6..]));
    }
}

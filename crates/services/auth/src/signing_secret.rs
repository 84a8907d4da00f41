//! Signs webhooks as [Standard Webhooks](https://www.standardwebhooks.com) specifies.

use aws_lc_rs::hmac;
use base64::{Engine, prelude::BASE64_STANDARD};

/// A text that is not a signing secret. The error does not repeat it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the signing secret is invalid: use whsec_ followed by 24 to 64 bytes in Base64")]
pub struct InvalidSigningSecret;

/// The key that signs the requests of a push subscription. `Debug` does not reveal it.
#[derive(Clone, Debug)]
pub struct SigningSecret(hmac::Key);

impl SigningSecret {
    /// Parses `whsec_` followed by Base64.
    ///
    /// # Errors
    /// Returns an error if the text has another form, or if the key does not have 24 to 64 bytes.
    pub fn parse(text: &str) -> Result<Self, InvalidSigningSecret> {
        text.strip_prefix("whsec_")
            .and_then(|key| BASE64_STANDARD.decode(key).ok())
            .filter(|key| (24..=64).contains(&key.len()))
            .map(|key| Self(hmac::Key::new(hmac::HMAC_SHA256, &key)))
            .ok_or(InvalidSigningSecret)
    }

    /// Returns the value of the header `webhook-signature`. `timestamp` is in seconds since the
    /// Unix epoch.
    pub fn sign(&self, id: &str, timestamp: i64, body: &[u8]) -> String {
        let mut signature = hmac::Context::with_key(&self.0);
        signature.update(format!("{id}.{timestamp}.").as_bytes());
        signature.update(body);
        format!("v1,{}", BASE64_STANDARD.encode(signature.sign()))
    }
}

#[cfg(test)]
mod tests {
    use super::SigningSecret;

    const SECRET: &str = "whsec_MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";

    #[test]
    fn signing_secret_agrees_with_the_python_package_standardwebhooks() {
        let secret = SigningSecret::parse(SECRET).unwrap();
        assert_eq!(
            secret.sign("msg_1", 1_800_000_000, b"2 apples"),
            "v1,HLObSbRZgfSPlNti2BBvtsSSS9qva75zvgjqGocxFjQ="
        );
    }

    #[test]
    fn signing_secret_needs_its_prefix_and_enough_bytes() {
        for text in ["", &SECRET[6..], &SECRET[..34], "whsec_not Base64"] {
            assert!(SigningSecret::parse(text).is_err(), "{text}");
        }
    }
}

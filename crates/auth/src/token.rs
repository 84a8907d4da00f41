//! Verifies JSON Web Tokens (RFC 7519) against the public keys of an identity provider.

use jsonwebtoken::{AlgorithmFamily, DecodingKey, Validation, jwk::Jwk};
use quipu_model::TimestampMs;
use secrecy::{ExposeSecret, SecretString};
use serde_json::Value;

use crate::{
    error::AuthenticationError::{self, Claim},
    names::user_principal,
    policy::{Identity, Proof},
};

/// The tolerated difference between the clocks of a node and the identity provider.
const MAX_CLOCK_SKEW_MS: i64 = 30_000;
/// A token without a key id can match several keys. This limits the work for a forged one.
const MAX_KEYS_PER_TOKEN: usize = 4;

/// The error for a document without usable keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the document has no RSA, ECDSA or EdDSA signing key: use the provider's `jwks_uri`")]
pub struct InvalidKeySet;

/// The public signing keys of an identity provider, with their ids.
#[derive(Debug, Default)]
pub struct KeySet(Vec<(Option<String>, DecodingKey)>);

impl KeySet {
    /// Parses a JSON Web Key Set (RFC 7517). Symmetric, unknown and encryption keys are skipped.
    ///
    /// # Errors
    /// Returns an error if no key remains.
    pub fn parse(json: &[u8]) -> Result<Self, InvalidKeySet> {
        let json = quipu_model::text::normalize(json).map_err(|_| InvalidKeySet)?;
        let document: Value = serde_json::from_slice(&json).map_err(|_| InvalidKeySet)?;
        let listed = document["keys"].as_array().into_iter().flatten();
        let keys = listed.filter(|key| key["use"] != "enc").filter_map(|key| {
            let jwk: Jwk = serde_json::from_value(key.clone()).ok()?;
            let key = DecodingKey::from_jwk(&jwk).ok()?;
            (key.family() != AlgorithmFamily::Hmac).then_some((jwk.common.key_id, key))
        });
        Some(Self(keys.collect()))
            .filter(|keys| !keys.0.is_empty())
            .ok_or(InvalidKeySet)
    }

    /// Returns the claims of a token that one of the keys has signed.
    fn claims(&self, token: &str) -> Result<Value, AuthenticationError> {
        let header =
            jsonwebtoken::decode_header(token).map_err(|_| AuthenticationError::Malformed)?;
        let matching = self.0.iter().filter(|(id, key)| {
            key.family() == header.alg.family() && (header.kid.is_none() || *id == header.kid)
        });
        let mut matching = matching.take(MAX_KEYS_PER_TOKEN).peekable();
        matching.peek().ok_or(AuthenticationError::UnknownKey)?;
        // The caller checks the claims, because the library would use the system clock.
        let mut validation = Validation::new(header.alg);
        validation.required_spec_claims.clear();
        validation.validate_exp = false;
        validation.validate_nbf = false;
        validation.validate_aud = false;
        let decoded =
            matching.find_map(|(_, key)| jsonwebtoken::decode(token, key, &validation).ok());
        Ok(decoded.ok_or(AuthenticationError::WrongSignature)?.claims)
    }
}

/// The claims that a token must have.
#[derive(Clone, Debug)]
pub struct TokenRules {
    /// The exact value of `iss`.
    pub issuer: String,
    /// A value of `aud`.
    pub audience: String,
    /// The claim that names the user, usually `sub`.
    pub user_claim: String,
}

impl TokenRules {
    /// Verifies a token. Its times may be wrong by 30 seconds.
    ///
    /// # Errors
    /// Returns an error if the signature or a claim is not acceptable.
    pub fn verify(
        &self,
        token: &SecretString,
        keys: &KeySet,
        now: TimestampMs,
    ) -> Result<Identity, AuthenticationError> {
        let claims = keys.claims(token.expose_secret())?;
        if claims["iss"] != self.issuer {
            return Err(Claim("iss"));
        }
        let mut audiences = claims["aud"]
            .as_array()
            .into_iter()
            .flatten()
            .chain([&claims["aud"]]);
        if !audiences.any(|audience| *audience == self.audience) {
            return Err(Claim("aud"));
        }
        let time_ms = |claim| Ok((claims[claim].as_f64().ok_or(Claim(claim))? * 1000.0) as i64);
        for claim in ["nbf", "iat"] {
            if !claims[claim].is_null()
                && time_ms(claim)?.saturating_sub(MAX_CLOCK_SKEW_MS) > now.get()
            {
                return Err(Claim(claim));
            }
        }
        let expires = TimestampMs::new(time_ms("exp")?.saturating_add(MAX_CLOCK_SKEW_MS));
        if expires <= now {
            return Err(Claim("exp"));
        }
        let principal = user_principal(claims[&self.user_claim].as_str().unwrap_or_default())?;
        Ok(Identity {
            principal,
            proof: Proof::Token { expires },
        })
    }
}

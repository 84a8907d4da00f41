//! Verifies JSON Web Tokens (RFC 7519) against the public keys of an identity provider.

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, ED25519, UnparsedPublicKey};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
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
const P521_BYTES: usize = 66;

/// The error for a document without usable keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the document has no RSA, ECDSA or EdDSA signing key: use the provider's `jwks_uri`")]
pub struct InvalidKeySet;

/// The public signing keys of an identity provider, with their ids.
#[derive(Debug, Default)]
pub struct KeySet {
    keys: Vec<(Option<String>, DecodingKey)>,
    direct: Vec<DirectKey>,
}

/// A key for an algorithm that the JWT library does not know by its name.
#[derive(Debug)]
struct DirectKey {
    id: Option<String>,
    algorithm: &'static str,
    key: UnparsedPublicKey<Vec<u8>>,
}

impl DirectKey {
    fn parse(jwk: &Value) -> Option<Self> {
        let bytes = |name: &str| BASE64_URL_SAFE_NO_PAD.decode(jwk[name].as_str()?).ok();
        let (algorithm, key) = match jwk["crv"].as_str()? {
            "Ed25519" => ("Ed25519", UnparsedPublicKey::new(&ED25519, bytes("x")?)),
            "P-521" => {
                // Some providers drop the leading zeros of a coordinate.
                let mut point = vec![4];
                for coordinate in [bytes("x")?, bytes("y")?] {
                    point.resize(point.len() + P521_BYTES.checked_sub(coordinate.len())?, 0);
                    point.extend(coordinate);
                }
                (
                    "ES512",
                    UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, point),
                )
            }
            _ => return None,
        };
        let id = jwk["kid"].as_str().map(str::to_owned);
        Some(Self { id, algorithm, key })
    }
}

impl KeySet {
    /// Parses a JSON Web Key Set (RFC 7517). Symmetric, unknown and encryption keys are skipped.
    ///
    /// # Errors
    /// Returns an error if no key remains.
    pub fn parse(json: &[u8]) -> Result<Self, InvalidKeySet> {
        let json = quipu_model::text::normalize(json).map_err(|_| InvalidKeySet)?;
        let document: Value = serde_json::from_slice(&json).map_err(|_| InvalidKeySet)?;
        let listed = document["keys"].as_array().into_iter().flatten();
        let listed = listed.filter(|key| key["use"] != "enc");
        let direct = listed.clone().filter_map(DirectKey::parse).collect();
        let keys = listed.filter_map(|key| {
            let jwk: Jwk = serde_json::from_value(key.clone()).ok()?;
            let key = DecodingKey::from_jwk(&jwk).ok()?;
            (key.family() != AlgorithmFamily::Hmac).then_some((jwk.common.key_id, key))
        });
        Some(Self {
            keys: keys.collect(),
            direct,
        })
        .filter(|set| !set.keys.is_empty() || !set.direct.is_empty())
        .ok_or(InvalidKeySet)
    }

    /// Returns the claims of a token that one of the keys has signed.
    fn claims(&self, token: &str) -> Result<Value, AuthenticationError> {
        let header = json_part(token.split('.').next())?;
        match header["alg"]
            .as_str()
            .ok_or(AuthenticationError::Malformed)?
        {
            "ES512" | "Ed25519" => self.claims_directly(token, &header),
            "RS256" | "RS384" | "RS512" | "PS256" | "PS384" | "PS512" | "ES256" | "ES384"
            | "EdDSA" => self.claims_by_library(token),
            _ => Err(AuthenticationError::UnsupportedAlgorithm),
        }
    }

    fn claims_directly(&self, token: &str, header: &Value) -> Result<Value, AuthenticationError> {
        let matching = self.direct.iter().filter(|key| {
            header["alg"] == key.algorithm
                && (header["kid"].is_null() || header["kid"].as_str() == key.id.as_deref())
        });
        let mut matching = matching.take(MAX_KEYS_PER_TOKEN).peekable();
        matching.peek().ok_or(AuthenticationError::UnknownKey)?;
        let (signed, signature) = token
            .rsplit_once('.')
            .ok_or(AuthenticationError::Malformed)?;
        let signature = BASE64_URL_SAFE_NO_PAD.decode(signature).unwrap_or_default();
        // RFC 7515 forbids accepting a token with a critical extension that is not understood.
        if !header["crit"].is_null()
            || !matching.any(|it| it.key.verify(signed.as_bytes(), &signature).is_ok())
        {
            return Err(AuthenticationError::WrongSignature);
        }
        json_part(signed.split_once('.').map(|(_, claims)| claims))
    }

    fn claims_by_library(&self, token: &str) -> Result<Value, AuthenticationError> {
        let header =
            jsonwebtoken::decode_header(token).map_err(|_| AuthenticationError::Malformed)?;
        let matching = self.keys.iter().filter(|(id, key)| {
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

fn json_part(part: Option<&str>) -> Result<Value, AuthenticationError> {
    let json = part.and_then(|part| BASE64_URL_SAFE_NO_PAD.decode(part).ok());
    let value = json.and_then(|json| serde_json::from_slice(&json).ok());
    value.ok_or(AuthenticationError::Malformed)
}

/// The claims that a token must have.
#[derive(Clone, Debug)]
pub struct TokenRules {
    /// The exact value of `iss`.
    pub issuer: String,
    /// A value of `aud`. In a token without that claim, the value of `client_id` or `azp`.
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
        // A token that has an audience is for that service, whichever client has requested it.
        let audiences = match &claims["aud"] {
            Value::Null => vec![&claims["client_id"], &claims["azp"]],
            Value::Array(audiences) => audiences.iter().collect(),
            audience => vec![audience],
        };
        if !audiences.iter().any(|audience| **audience == self.audience) {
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

//! JSON Web Tokens. The tests assemble them, so that they can be invalid in any way.

use aws_lc_rs::{
    hmac,
    rand::SystemRandom,
    rsa::KeySize,
    signature::{
        ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING,
        ECDSA_P521_SHA512_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RSA_PKCS1_SHA256,
        RsaKeyPair,
    },
};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use quipu_auth::{
    AuthenticationError::{
        self, Claim, InvalidName, UnknownKey, UnsupportedAlgorithm, WrongSignature,
    },
    Identity, InvalidKeySet, KeySet, Proof, TokenRules,
};
use quipu_model::TimestampMs;
use serde_json::{Value, json};

use crate::user;

/// The time of all checks, in seconds.
const NOW: i64 = 1_000_000;

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

fn claims() -> Value {
    json!({"iss": "https://id.test", "aud": "quipu", "sub": "17", "name": "ada", "exp": NOW + 60})
}

fn token<S: AsRef<[u8]>>(header: Value, claims: Value, sign: impl FnOnce(&[u8]) -> S) -> String {
    let signed = format!(
        "{}.{}",
        encode(header.to_string()),
        encode(claims.to_string())
    );
    format!("{signed}.{}", encode(sign(signed.as_bytes())))
}

fn key(number: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[number; 32]).unwrap()
}

fn jwk(number: u8) -> Value {
    json!({"kty": "OKP", "crv": "Ed25519", "kid": number.to_string(), "x": encode(key(number).public_key())})
}

fn key_set(keys: &[Value]) -> Result<KeySet, InvalidKeySet> {
    KeySet::parse(json!({"keys": keys}).to_string().as_bytes())
}

fn verify(token: String, keys: &[Value]) -> Result<Identity, AuthenticationError> {
    let rules = TokenRules {
        issuer: "https://id.test".into(),
        audience: "quipu".into(),
        user_claim: "name".into(),
    };
    rules.verify(
        &token.into(),
        &key_set(keys).unwrap(),
        TimestampMs::new(NOW * 1000),
    )
}

#[test]
fn rsa_and_ecdsa_tokens_prove_their_user_until_they_expire() {
    let random = SystemRandom::new();
    let rsa = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
    let ecdsa = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
    // In the DER of a key with 2,048 bits, the modulus follows nine bytes of headers.
    let modulus = &rsa.public_key().as_ref()[9..265];
    let (x, y) = ecdsa.public_key().as_ref()[1..].split_at(32);
    let keys = [
        json!({"kty": "RSA", "n": encode(modulus), "e": "AQAB"}),
        json!({"kty": "EC", "crv": "P-256", "x": encode(x), "y": encode(y)}),
    ];
    for token in [
        token(json!({"alg": "ES256"}), claims(), |text| {
            ecdsa.sign(&random, text).unwrap()
        }),
        token(json!({"alg": "RS256"}), claims(), |text| {
            let mut signature = [0; 256];
            rsa.sign(&RSA_PKCS1_SHA256, &random, text, &mut signature)
                .unwrap();
            signature
        }),
    ] {
        let Identity { principal, proof } = verify(token, &keys).unwrap();
        assert_eq!(principal, user("ada"));
        assert!(matches!(proof, Proof::Token { expires } if expires.get() == (NOW + 90) * 1000));
    }
}

#[test]
fn unsigned_tokens_are_refused() {
    for (algorithm, error) in [
        ("none", UnsupportedAlgorithm),
        ("None", UnsupportedAlgorithm),
        ("Ed25519", WrongSignature),
        ("EdDSA", WrongSignature),
    ] {
        let unsigned = token(json!({"alg": algorithm, "kid": "1"}), claims(), |_| "");
        assert_eq!(verify(unsigned, &[jwk(1)]).err(), Some(error));
    }
}

#[test]
fn a_published_key_is_never_an_hmac_secret() {
    let public = key(1).public_key().as_ref().to_vec();
    let keys = [
        jwk(1),
        json!({"kty": "oct", "kid": "1", "k": encode(&public)}),
    ];
    let secret = hmac::Key::new(hmac::HMAC_SHA256, &public);
    let forged = token(json!({"alg": "HS256", "kid": "1"}), claims(), |text| {
        hmac::sign(&secret, text)
    });
    assert_eq!(verify(forged, &keys).err(), Some(UnsupportedAlgorithm));
}

#[test]
fn the_header_selects_only_among_the_providers_keys() {
    for (mut header, signer, expected) in [
        (json!({"kid": "2"}), 2, None),
        (json!({"kid": "2", "version": 1}), 2, None),
        (json!({}), 1, None),
        (json!({}), 2, None),
        (json!({"kid": "1"}), 2, Some(WrongSignature)),
        (json!({"kid": "3"}), 3, Some(UnknownKey)),
        (json!({"jwk": jwk(3)}), 3, Some(WrongSignature)),
        (json!({"crit": ["x"], "x": "y"}), 1, Some(WrongSignature)),
    ] {
        for algorithm in ["EdDSA", "Ed25519"] {
            header["alg"] = json!(algorithm);
            let token = token(header.clone(), claims(), |text| key(signer).sign(text));
            assert_eq!(verify(token, &[jwk(1), jwk(2)]).err(), expected, "{header}");
        }
    }
}

/// Returns the error for a token with a changed claim. `null` omits the claim.
fn with_claim(name: &str, value: &Value) -> Option<AuthenticationError> {
    let mut claims = claims();
    claims[name] = value.clone();
    claims
        .as_object_mut()
        .unwrap()
        .retain(|_, value| !value.is_null());
    verify(
        token(json!({"alg": "EdDSA"}), claims, |text| key(1).sign(text)),
        &[jwk(1)],
    )
    .err()
}

#[test]
fn issuer_audience_and_times_are_checked() {
    for (name, accepted, refused) in [
        (
            "iss",
            json!([]),
            json!([null, "https://id.test/", ["https://id.test"]]),
        ),
        (
            "aud",
            json!([["web", "quipu"]]),
            json!([null, "quipu2", [], ["web"]]),
        ),
        (
            "exp",
            json!([NOW - 29, 1e300]),
            json!([null, NOW - 30, -1e300, "9999999"]),
        ),
        ("nbf", json!([NOW + 30]), json!([NOW + 31, 1e300, "0"])),
        ("iat", json!([NOW + 30]), json!([NOW + 31, "0"])),
    ] {
        for (values, expected) in [(accepted, None), (refused, Some(Claim(name)))] {
            for value in values.as_array().unwrap() {
                assert_eq!(with_claim(name, value), expected, "{name}: {value}");
            }
        }
    }
}

#[test]
fn the_user_claim_must_name_a_valid_user() {
    for name in [Value::Null, json!(1), json!("*"), json!("ANONYMOUS")] {
        assert_eq!(with_claim("name", &name), Some(InvalidName));
    }
}

#[test]
fn a_key_set_needs_one_public_signing_key() {
    let mut keys = vec![
        jwk(1),
        json!({"kty": "oct", "k": "AAAA"}),
        json!({"kty": "new"}),
        json!(1),
    ];
    assert!(key_set(&keys).is_ok());
    keys[0]["use"] = json!("enc");
    assert!(key_set(&keys).is_err());
    assert!(KeySet::parse(b"<html>").is_err());
}

#[test]
fn tokens_of_the_longer_curves_are_verified() {
    for (algorithm, curve, signing) in [
        ("ES384", "P-384", &ECDSA_P384_SHA384_FIXED_SIGNING),
        ("ES512", "P-521", &ECDSA_P521_SHA512_FIXED_SIGNING),
    ] {
        let [own, other] = [(); 2].map(|()| EcdsaKeyPair::generate(signing).unwrap());
        let point = &own.public_key().as_ref()[1..];
        let (x, y) = point.split_at(point.len() / 2);
        let keys =
            [json!({"kty": "EC", "alg": algorithm, "crv": curve, "x": encode(x), "y": encode(y)})];
        for (signer, expected) in [(&own, None), (&other, Some(WrongSignature))] {
            let sign = |text: &[u8]| signer.sign(&SystemRandom::new(), text).unwrap();
            let token = token(json!({"alg": algorithm}), claims(), sign);
            assert_eq!(verify(token, &keys).err(), expected, "{algorithm}");
        }
    }
}

#[test]
fn a_token_without_an_audience_can_name_its_client() {
    for claim in ["client_id", "azp"] {
        for (audience, client, expected) in [
            (Value::Null, "quipu", None),
            (Value::Null, "web", Some(Claim("aud"))),
            (json!("web"), "quipu", Some(Claim("aud"))),
        ] {
            let mut claims = claims();
            (claims["aud"], claims[claim]) = (audience, json!(client));
            let token = token(json!({"alg": "EdDSA"}), claims, |text| key(1).sign(text));
            assert_eq!(verify(token, &[jwk(1)]).err(), expected, "{claim}");
        }
    }
}

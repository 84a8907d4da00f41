//! Fuzzes SASL messages, `Authorization` headers, tokens, key sets, certificates and their rules.

use std::sync::Arc;

use anyhow::{Result, ensure};
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use quipu_auth::{
    Certificate, CertificateRules, Credentials, KeySet, NODE_URI, PrincipalRules, ScramCredential,
    ScramHash, ScramRequest, TokenRules,
};
use quipu_model::{TimestampMs, acl::Principal};
use rcgen::{CertificateParams, DnType, SanType};

use crate::{
    Target,
    mutate::{Random, mutate, overwrite},
};

/// The messages of the client in well-formed exchanges with wrong secrets, by mechanism.
pub(crate) const EXCHANGES: [(&str, [&str; 2]); 4] = [
    (
        "SCRAM-SHA-256",
        [
            "n,,n=admin,r=client",
            "c=biws,r=clientserver,p=AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=",
        ],
    ),
    (
        "SCRAM-SHA-512",
        [
            "y,a=é=2C=3D,n=é=2C=3D,r=client,x=1",
            "c=eSws,r=client,x=1,p=",
        ],
    ),
    ("PLAIN", ["admin\0admin\0wrong", "\0ada\0"]),
    (
        "OAUTHBEARER",
        [
            "n,a=ada,\x01auth=Bearer eyJhbGciOiJFZERTQSJ9.e30.AAAA\x01\x01",
            "\x01",
        ],
    ),
];
/// Texts with a meaning in one of the formats. Random bytes are rarely valid UTF-8.
const SYNTAX: [&str; 20] = [
    ",", "=", "=2C", "\0", "\x01", " ", ":", ".", "*", "é", "\"", "\\", "/", "(", ")", "$9", "-",
    "e300", "null", "[]",
];
const CLAIMS: &str = r#"{"iss":"issuer","aud":["quipu"],"sub":"ada","nbf":1,"iat":1.5,"exp":2000}"#;
const RULES: &str = r"RULE:^O=(.*?),CN=([^\/]+)$/$2@$1/L, DEFAULT";

/// Returns the text unchanged, with mutated bytes, or with a part replaced by syntax.
pub(crate) fn varied(text: impl AsRef<[u8]>, random: &mut Random) -> Vec<u8> {
    let mut bytes = text.as_ref().to_vec();
    match random.below(3) {
        0 => {}
        1 => mutate(&mut bytes, random),
        _ => {
            let start = random.below(bytes.len() + 1);
            let end = bytes.len().min(start + random.below(6));
            let repeats = if random.chance(16) { 300 } else { 1 };
            bytes.splice(
                start..end,
                random.pick(&SYNTAX).repeat(repeats).into_bytes(),
            );
        }
    }
    bytes
}

/// Returns the value of an `Authorization` header with a wrong secret.
pub(crate) fn header(random: &mut Random) -> Vec<u8> {
    let basic = format!(
        "Basic {}",
        BASE64_STANDARD.encode(varied("admin:wrong", random))
    );
    varied(
        random.pick(&[&basic, "Bearer eyJhbGciOiJub25lIn0.e30."]),
        random,
    )
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

/// The key is fixed and Ed25519 is deterministic, so a seed repeats its inputs.
fn signing_key() -> Result<Ed25519KeyPair> {
    Ok(Ed25519KeyPair::from_seed_unchecked(&[1; 32])?)
}

pub(crate) fn key_set() -> Result<String> {
    let (x, n) = (encode(signing_key()?.public_key()), encode([0xff; 256]));
    Ok(format!(
        r#"{{"keys":[{{"kty":"OKP","crv":"Ed25519","kid":"1","x":"{x}"}},
        {{"kty":"EC","crv":"P-256","kid":"1","x":"{x}","y":"{x}"}},
        {{"kty":"RSA","use":"sig","kid":"1","n":"{n}","e":"AQAB"}}]}}"#
    ))
}

pub(crate) struct Parsers {
    stored: Arc<ScramCredential>,
    key: Ed25519KeyPair,
    key_set: String,
    certificate: Vec<u8>,
    rules: PrincipalRules,
    accepted_tokens: u64,
    mapped_certificates: u64,
}

impl Parsers {
    pub(crate) fn new() -> Result<Self> {
        let key = signing_key()?;
        let mut params = CertificateParams::new(["localhost", "::1"].map(String::from))?;
        params
            .distinguished_name
            .push(DnType::OrganizationName, " é,+");
        params
            .subject_alt_names
            .push(SanType::URI(NODE_URI.try_into()?));
        let certificate =
            params.self_signed(&rcgen::KeyPair::try_from(key.to_pkcs8()?.as_ref())?)?;
        Ok(Self {
            stored: Arc::new(ScramCredential::new(
                ScramHash::Sha256,
                &"unguessable".into(),
                [1; 24],
            )),
            key,
            key_set: key_set()?,
            certificate: certificate.der().to_vec(),
            rules: RULES.parse()?,
            accepted_tokens: 0,
            mapped_certificates: 0,
        })
    }

    fn messages(&self, random: &mut Random) -> Result<()> {
        let [first, second] = random
            .pick(&EXCHANGES)
            .1
            .map(|message| varied(message, random));
        if let Ok(request) = ScramRequest::parse(&first) {
            check_user(request.user())?;
            let exchange = request.challenge(Arc::clone(&self.stored), "server");
            ensure!(
                exchange.finish(&second).is_err(),
                "a guessed proof was accepted"
            );
        }
        for parsed in [
            Credentials::from_plain(&first),
            Credentials::from_oauthbearer(&first),
            Credentials::from_header(&header(random)),
        ] {
            if let Ok(Credentials::Password { user, .. }) = parsed {
                check_user(&user)?;
            }
        }
        Ok(())
    }

    /// Mutates a token before it is signed, to reach the checks of the claims, and afterwards.
    fn token(&mut self, random: &mut Random) -> Result<()> {
        let Ok(keys) = KeySet::parse(&varied(&self.key_set, random)) else {
            return Ok(());
        };
        let algorithm =
            random.pick(&["EdDSA", "EdDSA", "EdDSA", "ES256", "RS256", "HS256", "none"]);
        let header = format!(r#"{{"alg":"{algorithm}","kid":"1"}}"#);
        let signed = [&header, CLAIMS]
            .map(|part| encode(varied(part, random)))
            .join(".");
        let genuine = format!("{signed}.{}", encode(self.key.sign(signed.as_bytes())));
        let changed = varied(&genuine, random);
        let rules = TokenRules {
            issuer: "issuer".into(),
            audience: "quipu".into(),
            user_claim: "sub".into(),
        };
        for token in [genuine.as_str(), &String::from_utf8_lossy(&changed)] {
            if let Ok(identity) = rules.verify(&token.into(), &keys, TimestampMs::new(1_000_000)) {
                ensure!(
                    token == genuine && algorithm == "EdDSA",
                    "a forged token was accepted: {token}"
                );
                check_user(&identity.principal)?;
                self.accepted_tokens += 1;
            }
        }
        Ok(())
    }

    fn certificate(&mut self, random: &mut Random) -> Result<()> {
        let mut der = self.certificate.clone();
        if random.chance(4) {
            mutate(&mut der, random);
        } else {
            // The lengths in the DER remain valid, so that the parser reaches the change.
            let at = random.below(der.len() - 2);
            overwrite(&mut der[at..=at + random.below(3)], random);
        }
        let Ok(certificate) = Certificate::parse(&der) else {
            return Ok(());
        };
        let principal_rules = match random.below(16) {
            0 => String::from_utf8_lossy(&varied(RULES, random))
                .parse()
                .unwrap_or_default(),
            1..8 => self.rules.clone(),
            _ => PrincipalRules::default(),
        };
        let rules = CertificateRules {
            principal_rules,
            node_principals: Vec::new(),
        };
        if let Ok(holder) = rules.identify(&certificate) {
            let has_uri = der
                .windows(NODE_URI.len())
                .any(|it| it == NODE_URI.as_bytes());
            ensure!(
                has_uri || !holder.is_node,
                "a certificate without the URI is a node"
            );
            check_user(&holder.principal)?;
            self.mapped_certificates += 1;
        }
        Ok(())
    }
}

/// Checks that a name is not reserved and cannot forge lines in the audit log.
fn check_user(user: &Principal) -> Result<()> {
    let name = user.name();
    let is_printable = name.len() <= 255 && !name.contains(char::is_control);
    ensure!(
        is_printable && !["", "*", "ANONYMOUS"].contains(&name),
        "the user {name:?} was accepted"
    );
    Ok(())
}

impl Target for Parsers {
    fn feed(&mut self, random: &mut Random) -> Result<()> {
        match random.below(8) {
            0 => self.token(random),
            1 => self.certificate(random),
            _ => self.messages(random),
        }
    }

    fn finish(self: Box<Self>) -> Result<()> {
        println!(
            "{} tokens and {} certificates named a user",
            self.accepted_tokens, self.mapped_certificates
        );
        Ok(())
    }
}

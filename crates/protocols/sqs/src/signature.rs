//! Verifies AWS Signature Version 4 in the `Authorization` header.

use data_encoding::HEXLOWER_PERMISSIVE;
use hmac::{Hmac, KeyInit, Mac};
use http::{HeaderMap, request::Parts};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quipu_model::TimestampMs;
use sha2::Sha256;

use crate::{
    config::AccessKey,
    digests::sha256,
    error::{Code, Result, SqsError},
    wire::{TARGET_HEADER, form, header},
};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const MAX_CLOCK_DIFFERENCE_MS: u64 = 15 * 60 * 1000;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED.remove(b'/');

/// The unverified signature of a request.
#[derive(Debug)]
pub(crate) struct Signature<'a> {
    pub(crate) key_id: &'a str,
    pub(crate) region: &'a str,
    time: &'a str,
    signed_headers: Vec<&'a str>,
    mac: Vec<u8>,
}

impl<'a> Signature<'a> {
    pub(crate) fn parse(headers: &'a HeaderMap) -> Option<Self> {
        let fields = header(headers, "authorization")?.strip_prefix(ALGORITHM)?;
        let field = |name| {
            fields
                .split(',')
                .find_map(|it| it.trim().strip_prefix(name))
        };
        let mut credential = field("Credential=")?.split('/');
        Some(Self {
            key_id: credential.next()?,
            region: credential.nth(1)?,
            time: header(headers, "x-amz-date")?,
            signed_headers: field("SignedHeaders=")?.split(';').collect(),
            mac: HEXLOWER_PERMISSIVE
                .decode(field("Signature=")?.as_bytes())
                .ok()?,
        })
    }

    /// Returns the signature of a request that must have one.
    pub(crate) fn require(headers: &'a HeaderMap) -> Result<Self> {
        if !headers.contains_key("authorization") {
            return Err(missing());
        }
        Self::parse(headers)
            .filter(|it| it.is_complete(headers))
            .ok_or_else(incomplete)
    }

    /// Returns whether the signature covers the host and the action. Repeated names are invalid,
    /// because they would multiply the size of the canonical request.
    fn is_complete(&self, headers: &HeaderMap) -> bool {
        let covers = |name| !headers.contains_key(name) || self.signed_headers.contains(&name);
        let is_lowercase = |name: &&str| !name.contains(char::is_uppercase);
        covers("host")
            && covers(TARGET_HEADER)
            && self.signed_headers.is_sorted_by(|a, b| a < b)
            && self.signed_headers.iter().all(is_lowercase)
    }

    /// Parses a time such as `20261225T043000Z`.
    fn signed_at(&self) -> Option<TimestampMs> {
        let [year, month, day_and_hour, minute, second] =
            [0..4, 4..6, 6..11, 11..13, 13..16].map(|range| self.time.get(range));
        TimestampMs::parse_rfc3339(&format!(
            "{}-{}-{}:{}:{}",
            year?, month?, day_and_hour?, minute?, second?
        ))
    }

    fn canonical_request(&self, head: &Parts, body: &[u8]) -> Option<String> {
        let escape = |text: &str| utf8_percent_encode(text, ESCAPED).to_string();
        let mut query = form::pairs(head.uri.query().unwrap_or_default().as_bytes())
            .map(|pair| {
                pair.ok()
                    .map(|(name, value)| [escape(&name), escape(&value)])
            })
            .collect::<Option<Vec<_>>>()?;
        query.sort();
        let query: Vec<_> = query.iter().map(|pair| pair.join("=")).collect();
        let path = utf8_percent_encode(head.uri.path(), ESCAPED_IN_PATH);
        let mut lines = vec![head.method.to_string(), path.to_string(), query.join("&")];
        for name in &self.signed_headers {
            let mut values = Vec::new();
            for value in head.headers.get_all(*name) {
                let words: Vec<_> = value.to_str().ok()?.split_whitespace().collect();
                values.push(words.join(" "));
            }
            lines.push(format!("{name}:{}", values.join(",")));
        }
        lines.extend([String::new(), self.signed_headers.join(";"), sha256(body)]);
        Some(lines.join("\n"))
    }

    /// Checks the time of the signature, and returns a constant-time test for a secret. The body is
    /// hashed first, so that the duration of a refusal does not show whether the user exists.
    pub(crate) fn verifier(
        &self,
        head: &Parts,
        body: &[u8],
        now: TimestampMs,
    ) -> Result<impl Fn(&str) -> bool + use<'_, 'a>> {
        let signed_at = self.signed_at().ok_or_else(incomplete)?;
        if signed_at.get().abs_diff(now.get()) > MAX_CLOCK_DIFFERENCE_MS {
            let message =
                "the time of the signature is off by more than 15 minutes: check the clocks";
            return Err(Code::RequestExpired.error(message));
        }
        let request = sha256(self.canonical_request(head, body).ok_or_else(incomplete)?);
        Ok(move |secret: &str| {
            self.expected_mac(secret, &request)
                .is_some_and(|mac| mac.verify_slice(&self.mac).is_ok())
        })
    }

    fn expected_mac(&self, secret: &str, request_hash: &str) -> Option<Hmac<Sha256>> {
        let scope = [self.time.get(..8)?, self.region, "sqs", "aws4_request"];
        let mut mac = Hmac::<Sha256>::new_from_slice(format!("AWS4{secret}").as_bytes()).ok()?;
        for part in scope {
            mac = Hmac::new_from_slice(&mac.chain_update(part).finalize().into_bytes()).ok()?;
        }
        Some(mac.chain_update([ALGORITHM, self.time, &scope.join("/"), request_hash].join("\n")))
    }
}

/// Checks that a request was signed with the key within 15 minutes of `now`.
pub(crate) fn verify(key: &AccessKey, head: &Parts, body: &[u8], now: TimestampMs) -> Result<()> {
    let signature = Signature::require(&head.headers)?;
    if signature.key_id != key.id {
        let message = "the access key id is unknown: use the id in QUIPU_SQS_ACCESS_KEY";
        return Err(Code::InvalidClientTokenId.error(message));
    }
    let is_signed_with = signature.verifier(head, body, now)?;
    is_signed_with(&key.secret)
        .then_some(())
        .ok_or_else(mismatch)
}

pub(crate) fn missing() -> SqsError {
    Code::MissingAuthenticationToken
        .error("the request has no Authorization header: configure the access key")
}

fn incomplete() -> SqsError {
    Code::IncompleteSignature.error("the signature is malformed: use Signature Version 4")
}

pub(crate) fn mismatch() -> SqsError {
    Code::SignatureDoesNotMatch
        .error("the signature is wrong: check the key, and that no proxy changes the request")
}

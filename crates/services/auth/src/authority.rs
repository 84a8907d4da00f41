//! A certificate authority (CA) for clusters that have none.
//!
//! Keys are ECDSA P-256 in PKCS #8, which all Kafka clients can read. Keys and serial numbers come
//! from the random number generator of the operating system.

use std::{fmt, net::IpAddr, ops::Range, time::Duration};

use quipu_model::TimestampMs;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType,
    ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth},
    IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose::{CrlSign, DigitalSignature, KeyCertSign},
    PKCS_ECDSA_P256_SHA256, RevokedCertParams, SanType, SerialNumber,
};
use secrecy::SecretString;
use time::OffsetDateTime;
use x509_parser::pem::Pem;

use crate::{
    certificate::{Certificate, NODE_URI},
    names::user_principal,
    principal_rules::PrincipalRules,
};

const CA_LIFETIME: Duration = Duration::from_secs(3653 * 86_400);
/// Certificates are valid this long before their start, for machines whose clocks are behind.
const BACKDATE_MS: i64 = 3_600_000;
/// The limit of RFC 5280, in characters.
const MAX_COMMON_NAME: usize = 64;

/// The reason why a certificate cannot be read, issued or revoked.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("the text is not a {0} in PEM format")]
    Malformed(&'static str),
    #[error("the key belongs to none of the CA certificates")]
    KeyMismatch,
    #[error("{0:?} is not a DNS name or an IP address: give the host without a port")]
    InvalidHost(String),
    #[error(
        "{0:?} is not a valid user name for a certificate: use 1 to {MAX_COMMON_NAME} letters, \
         digits, dots, dashes, underscores or @"
    )]
    InvalidName(String),
    #[error("the period of validity is empty or ends after the year 9999")]
    InvalidPeriod,
    #[error("another CA issued the certificate")]
    OtherIssuer,
    #[error("the certificate is the CA itself: replace the CA instead")]
    IsAuthority,
    #[error("signing failed: {0}")]
    Signing(#[from] rcgen::Error),
}

type Result<T> = std::result::Result<T, AuthorityError>;

/// A certificate and its private key, both in PEM format.
#[derive(Clone, Debug)]
pub struct Issued {
    pub certificate: String,
    pub key: SecretString,
}

/// Signs certificates and revocation lists. Every period of validity starts an hour early.
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    certificate: Pem,
    pem: Issued,
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateAuthority")
            .finish_non_exhaustive()
    }
}

impl CertificateAuthority {
    /// Creates a CA that is valid for ten years. Its name is unique, because verifiers find a CA
    /// and its revocation list by name.
    ///
    /// # Errors
    /// Returns an error if the time is out of range or no key can be generated.
    pub fn generate(now: TimestampMs) -> Result<Self> {
        let name = format!("Quipu CA {:016x}", u64::from_be_bytes(random()?));
        let mut params = params(now..now.plus(CA_LIFETIME))?;
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyCertSign, CrlSign];
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Self::from_pem(&params.self_signed(&key)?.pem(), &key.serialize_pem())
    }

    /// Loads a CA. `certificates` may be a bundle, in which the key selects the CA.
    ///
    /// # Errors
    /// Returns an error if a text is malformed or no CA certificate matches the key.
    pub fn from_pem(certificates: &str, key: &str) -> Result<Self> {
        let pair = KeyPair::from_pem(key).map_err(|_| AuthorityError::Malformed("private key"))?;
        let matches = |block: &Pem| {
            block.parse_x509().is_ok_and(|parsed| {
                let public_key = parsed.public_key().subject_public_key.as_ref();
                parsed.is_ca() && public_key == pair.public_key_raw()
            })
        };
        let certificate = certificate_blocks(certificates)?.into_iter().find(matches);
        let certificate = certificate.ok_or(AuthorityError::KeyMismatch)?;
        Ok(Self {
            issuer: Issuer::from_ca_cert_der(&certificate.contents.as_slice().into(), pair)?,
            certificate,
            pem: Issued {
                certificate: certificates.to_owned(),
                key: key.into(),
            },
        })
    }

    /// Returns the key of the CA and its certificate, or the bundle that it was loaded from.
    pub fn pem(&self) -> &Issued {
        &self.pem
    }

    /// Issues the certificate of a node for DNS names and IP addresses. The subject is
    /// `CN=<first host>,OU=quipu-nodes`, so it differs from the subject of every user.
    ///
    /// # Errors
    /// Returns an error if `hosts` is empty, or if a host or the period is invalid.
    pub fn issue_node(&self, hosts: &[String], validity: Range<TimestampMs>) -> Result<Issued> {
        let first = hosts
            .first()
            .ok_or(AuthorityError::InvalidHost(String::new()))?;
        let name: String = first.chars().take(MAX_COMMON_NAME).collect();
        let mut params = params(validity)?;
        let subject = &mut params.distinguished_name;
        subject.push(DnType::OrganizationalUnitName, "quipu-nodes");
        subject.push(DnType::CommonName, name);
        for host in hosts {
            params.subject_alt_names.push(alternative_name(host)?);
        }
        params
            .subject_alt_names
            .push(SanType::URI(NODE_URI.try_into()?));
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        self.sign(&params)
    }

    /// Issues a client certificate with the subject `CN=<name>`.
    ///
    /// # Errors
    /// Returns an error if the period is invalid or nodes would not map the subject to `name`.
    pub fn issue_user(&self, name: &str, validity: Range<TimestampMs>) -> Result<Issued> {
        let invalid = || AuthorityError::InvalidName(name.to_owned());
        if user_principal(name).is_err() || name.chars().count() > MAX_COMMON_NAME {
            return Err(invalid());
        }
        let mut params = params(validity)?;
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = vec![ClientAuth];
        let issued = self.sign(&params)?;
        let subject = &parse_certificates(&issued.certificate)?[0].subject;
        match PrincipalRules::default().user_name(subject) {
            Some(mapped) if mapped == name => Ok(issued),
            _ => Err(invalid()),
        }
    }

    /// Adds a certificate to the revocation list of this CA. `lists` is the current content of the
    /// file, which may be empty, and the result is its new content. Lists of other CAs are kept.
    /// The list is valid as long as the CA.
    ///
    /// # Errors
    /// Returns an error if a text is malformed or another CA issued the certificate.
    pub fn revoke(&self, certificate: &str, lists: &str, now: TimestampMs) -> Result<String> {
        let ca = self.certificate.parse_x509().map_err(|_| NO_CERTIFICATE)?;
        let blocks = certificate_blocks(certificate)?;
        let target = blocks[0].parse_x509().map_err(|_| NO_CERTIFICATE)?;
        if target.verify_signature(Some(ca.public_key())).is_err() {
            return Err(AuthorityError::OtherIssuer);
        }
        if target.is_ca() {
            return Err(AuthorityError::IsAuthority);
        }
        let (mut revoked, others) = split_lists(lists, ca.subject().as_raw())?;
        let added = revocation(target.raw_serial(), backdated(now)?);
        if revoked
            .iter()
            .all(|old| old.serial_number != added.serial_number)
        {
            revoked.push(added);
        }
        let list = CertificateRevocationListParams {
            this_update: backdated(now)?,
            next_update: ca.validity().not_after.to_datetime(),
            // The number must grow with each change, and entries are never removed.
            crl_number: SerialNumber::from(revoked.len() as u64),
            issuing_distribution_point: None,
            revoked_certs: revoked,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.issuer)?.pem()? + &others)
    }

    fn sign(&self, params: &CertificateParams) -> Result<Issued> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Ok(Issued {
            certificate: params.signed_by(&key, &self.issuer)?.pem(),
            key: key.serialize_pem().into(),
        })
    }
}

const NO_CERTIFICATE: AuthorityError = AuthorityError::Malformed("certificate");
const NO_LIST: AuthorityError = AuthorityError::Malformed("revocation list");

/// Returns the certificates in a PEM text. Keys in the text are skipped.
///
/// # Errors
/// Returns an error if the text contains no certificate or a malformed one.
pub fn parse_certificates(pem: &str) -> Result<Vec<Certificate>> {
    let parse = |block: &Pem| Certificate::parse(&block.contents).map_err(|_| NO_CERTIFICATE);
    certificate_blocks(pem)?.iter().map(parse).collect()
}

/// Returns at least one block.
fn certificate_blocks(pem: &str) -> Result<Vec<Pem>> {
    let blocks =
        Pem::iter_from_buffer(pem.as_bytes()).map(|block| block.map_err(|_| NO_CERTIFICATE));
    let mut blocks = blocks.collect::<Result<Vec<_>>>()?;
    blocks.retain(|block| block.label == "CERTIFICATE");
    match blocks.is_empty() {
        true => Err(NO_CERTIFICATE),
        false => Ok(blocks),
    }
}

/// Returns the entries of the lists of one issuer, and the text of all other lists.
fn split_lists(lists: &str, issuer: &[u8]) -> Result<(Vec<RevokedCertParams>, String)> {
    let (mut revoked, mut others) = (Vec::new(), String::new());
    for text in lists.trim().split_inclusive("-----END X509 CRL-----") {
        let text = format!("{}\n", text.trim());
        let (_, block) = x509_parser::pem::parse_x509_pem(text.as_bytes()).map_err(|_| NO_LIST)?;
        let (_, list) = x509_parser::parse_x509_crl(&block.contents).map_err(|_| NO_LIST)?;
        if list.issuer().as_raw() != issuer {
            others.push_str(&text);
            continue;
        }
        for entry in list.iter_revoked_certificates() {
            revoked.push(revocation(
                entry.raw_serial(),
                entry.revocation_date.to_datetime(),
            ));
        }
    }
    Ok((revoked, others))
}

fn revocation(serial: &[u8], revocation_time: OffsetDateTime) -> RevokedCertParams {
    RevokedCertParams {
        serial_number: SerialNumber::from_slice(serial),
        revocation_time,
        reason_code: None,
        invalidity_date: None,
    }
}

/// Strict verifiers, such as that of Python 3.13, require the key identifiers and the key usage.
fn params(validity: Range<TimestampMs>) -> Result<CertificateParams> {
    if validity.is_empty() {
        return Err(AuthorityError::InvalidPeriod);
    }
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.serial_number = Some(SerialNumber::from_slice(&random::<16>()?));
    params.not_before = backdated(validity.start)?;
    params.not_after = date_time(validity.end.get())?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn alternative_name(host: &str) -> Result<SanType> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(address));
    }
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_allowed);
    let name = host.strip_prefix("*.").unwrap_or(host);
    if host.len() > 253 || !name.split('.').all(is_label) {
        return Err(AuthorityError::InvalidHost(host.to_owned()));
    }
    Ok(SanType::DnsName(host.try_into()?))
}

fn backdated(time: TimestampMs) -> Result<OffsetDateTime> {
    date_time(time.get().saturating_sub(BACKDATE_MS))
}

fn date_time(millis: i64) -> Result<OffsetDateTime> {
    OffsetDateTime::from_unix_timestamp(millis.max(0) / 1000)
        .map_err(|_| AuthorityError::InvalidPeriod)
}

fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| rcgen::Error::RingUnspecified)?;
    Ok(bytes)
}

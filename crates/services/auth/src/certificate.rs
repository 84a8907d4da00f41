//! The identity in an X.509 certificate. The TLS layer verifies the signatures.

use std::net::IpAddr;

use data_encoding::HEXLOWER;
use quipu_model::{TimestampMs, acl::Principal};
use x509_parser::{
    asn1_rs::ToDer,
    prelude::{ASN1Time, AttributeTypeAndValue, GeneralName, X509Name},
};

use crate::{
    error::AuthenticationError::{self, Malformed},
    names::user_principal,
    principal_rules::PrincipalRules,
};

/// The subject alternative name that marks the certificate of a node.
pub const NODE_URI: &str = "quipu:node";

/// The attribute types that have keywords in RFC 2253, section 2.3.
const KEYWORDS: [(&str, &str); 9] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// The facts about a connection that are known before its first request.
#[derive(Clone, Debug)]
pub struct Origin {
    pub address: IpAddr,
    pub is_encrypted: bool,
    /// The holder of the verified client certificate.
    pub certificate: Option<CertifiedClient>,
}

impl Origin {
    /// Returns the origin of a connection without TLS.
    pub fn plaintext(address: IpAddr) -> Self {
        Self {
            address,
            is_encrypted: false,
            certificate: None,
        }
    }
}

/// The holder of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertifiedClient {
    pub principal: Principal,
    /// A node may call the services for nodes, and has all rights.
    pub is_node: bool,
}

/// The settings that map certificates to their holders.
#[derive(Clone, Debug, Default)]
pub struct CertificateRules {
    pub principal_rules: PrincipalRules,
    /// The principals of the nodes. If the list is empty, certificates with [`NODE_URI`] are nodes.
    pub node_principals: Vec<Principal>,
}

impl CertificateRules {
    /// Returns the holder of a verified certificate.
    ///
    /// # Errors
    /// Returns an error if no rule maps the subject to a valid user name.
    pub fn identify(
        &self,
        certificate: &Certificate,
    ) -> Result<CertifiedClient, AuthenticationError> {
        let name = self.principal_rules.user_name(&certificate.subject);
        let principal = user_principal(&name.ok_or(AuthenticationError::UnmappedSubject)?)?;
        let is_node = match self.node_principals.is_empty() {
            true => certificate.has_node_uri,
            false => self.node_principals.contains(&principal),
        };
        Ok(CertifiedClient { principal, is_node })
    }
}

/// The fields of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The subject in the format of RFC 2253, as Java prints it.
    pub subject: String,
    /// The DNS names and IP addresses.
    pub hosts: Vec<String>,
    pub has_node_uri: bool,
    pub not_before: TimestampMs,
    pub not_after: TimestampMs,
}

impl Certificate {
    /// Parses a certificate in DER.
    ///
    /// # Errors
    /// Returns an error if the certificate is malformed.
    pub fn parse(der: &[u8]) -> Result<Self, AuthenticationError> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).map_err(|_| Malformed)?;
        let extension = parsed.subject_alternative_name().map_err(|_| Malformed)?;
        let names = extension.map_or(&[][..], |extension| &extension.value.general_names);
        let time = |time: ASN1Time| TimestampMs::new(time.timestamp().saturating_mul(1000));
        Ok(Self {
            subject: format_name(parsed.subject()).ok_or(Malformed)?,
            hosts: names.iter().filter_map(host).collect(),
            has_node_uri: names.contains(&GeneralName::URI(NODE_URI)),
            not_before: time(parsed.validity().not_before),
            not_after: time(parsed.validity().not_after),
        })
    }
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    }
}

/// Formats a name as in RFC 2253. The format of `x509_parser` escapes nothing, so it could print
/// different subjects as the same text.
fn format_name(name: &X509Name<'_>) -> Option<String> {
    let mut parts = Vec::new();
    for part in name.iter() {
        let attributes: Option<Vec<_>> = part.iter().map(format_attribute).collect();
        parts.push(attributes?.join("+"));
    }
    parts.reverse();
    Some(parts.join(","))
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let oid = attribute.attr_type().to_id_string();
    let keyword = KEYWORDS
        .iter()
        .find(|(known, _)| *known == oid)
        .map(|(_, keyword)| *keyword);
    let mut text = format!("{}=", keyword.unwrap_or(&oid));
    let (Some(_), Ok(value)) = (keyword, attribute.as_str()) else {
        let der = attribute.attr_value().to_der_vec().ok()?;
        text.push('#');
        HEXLOWER.encode_append(&der, &mut text);
        return Some(text);
    };
    for (index, character) in value.char_indices() {
        let is_outer_space = character == ' ' && (index == 0 || index + 1 == value.len());
        if is_outer_space || ",=+<>#;\"\\".contains(character) {
            text.push('\\');
        }
        text.push(character);
    }
    Some(text)
}

//! One checked version of a node's certificates, and the rustls configurations for it.

use std::{sync::Arc, time::Duration};

use quipu_auth::{Certificate, NODE_URI};
use quipu_model::{TimestampMs, pem};
use quipu_storage::io::Clock;
use rustls::{
    CertificateError, ClientConfig, Error, ServerConfig,
    client::{Resumption, verify_server_name},
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{ServerName, UnixTime},
    server::{NoServerSessionStorage, ParsedCertificate},
    time_provider::TimeProvider,
};

use super::{
    config::{Alpn, TlsConfig},
    files::{Crls, Files, TlsError},
    trust::{Role, Trust, server_name},
};

const MAX_EXPIRY_WARNING: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The use of a certificate.
#[derive(Debug)]
pub(crate) struct Purpose {
    pub(crate) hosts: Vec<String>,
    pub(crate) holder: Holder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    Node,
    /// A node that calls no other node.
    OnlyNode,
    /// A listener for clients. They can trust other CAs than the node does.
    Listener,
}

#[derive(Debug)]
pub(super) struct Generation {
    pub(super) files: Files,
    pub(super) trust: Arc<Trust>,
    /// The configuration for each value of [`Alpn`].
    pub(super) servers: [Arc<ServerConfig>; 3],
    pub(super) client: Arc<ClientConfig>,
    /// Of the node's chain and its CA, the certificate that expires first.
    pub(super) first_to_expire: Certificate,
    /// Whether the node's own certificate was checked against these revocation lists.
    pub(super) is_checked: bool,
}

impl Generation {
    /// Checks that clients and other nodes would accept the certificate.
    pub(super) fn new(
        config: &TlsConfig,
        files: Files,
        purpose: &Purpose,
        clock: &Arc<dyn Clock>,
    ) -> Result<Self, TlsError> {
        let trust = Arc::new(Trust::new(config, &files, &provider())?);
        let first_to_expire = check_own(config, &files, &trust, purpose, clock.now())
            .map_err(|problem| TlsError::new(&config.cert, problem))?;
        Ok(Self {
            is_checked: true,
            ..Self::unchecked(config, files, trust, first_to_expire, clock)?
        })
    }

    /// Returns these certificates with further revocation lists, or `None` if none of them is new.
    /// The lists apply even if the node's own certificate has expired, or if they revoke it.
    pub(super) fn with_added(
        &self,
        config: &TlsConfig,
        crls: &Crls,
        clock: &Arc<dyn Clock>,
    ) -> Result<Option<Self>, TlsError> {
        let Some(files) = self.files.with_added(crls) else {
            return Ok(None);
        };
        let trust = Arc::new(Trust::new(config, &files, &provider())?);
        Self::unchecked(config, files, trust, self.first_to_expire.clone(), clock).map(Some)
    }

    fn unchecked(
        config: &TlsConfig,
        files: Files,
        trust: Arc<Trust>,
        first_to_expire: Certificate,
        clock: &Arc<dyn Clock>,
    ) -> Result<Self, TlsError> {
        let (server, client) =
            configurations(&files, &trust, provider(), clock).map_err(|error| match error {
                Error::InconsistentKeys(_) => {
                    let cert = config.cert.display();
                    TlsError::new(
                        &config.key,
                        format!("the key does not match {cert}: replace both files together"),
                    )
                }
                error => match pem::explain_error(&error) {
                    Some(cause) => TlsError::new(&config.key, cause),
                    None => TlsError::new(&config.key, error),
                },
            })?;
        let servers = Alpn::ALL.map(|alpn| {
            let mut server = server.clone();
            server.alpn_protocols = alpn.protocols();
            Arc::new(server)
        });
        Ok(Self {
            files,
            trust,
            servers,
            client: Arc::new(client),
            first_to_expire,
            is_checked: false,
        })
    }

    /// Warns in the last quarter of a certificate's lifetime, for at most 30 days. cert-manager
    /// renews a certificate when a third is left.
    pub(super) fn expiry_warning(&self, now: TimestampMs) -> Option<String> {
        let Certificate {
            subject,
            not_before,
            not_after,
            ..
        } = &self.first_to_expire;
        let period = (not_after.since(*not_before) / 4).min(MAX_EXPIRY_WARNING);
        let verb = if now > *not_after {
            "expired"
        } else {
            "expires"
        };
        (now.plus(period) >= *not_after).then(|| {
            format!(
                "the certificate {subject} {verb} at {}: renew it",
                format_time(*not_after)
            )
        })
    }
}

fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    // Encryption dominates the cost of a fetch, and AES-128 has fewer rounds than AES-256.
    provider
        .cipher_suites
        .sort_by_key(|suite| *suite != aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// Session resumption is off, because a resumed session skips the verification of certificates.
fn configurations(
    files: &Files,
    trust: &Arc<Trust>,
    provider: Arc<CryptoProvider>,
    clock: &Arc<dyn Clock>,
) -> Result<(ServerConfig, ClientConfig), Error> {
    let time: Arc<dyn TimeProvider> = Arc::new(ClockTime(Arc::clone(clock)));
    let mut server = ServerConfig::builder_with_details(Arc::clone(&provider), Arc::clone(&time))
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(Arc::clone(trust) as _)
        .with_single_cert(files.chain.clone(), files.key.clone_key())?;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    // All ciphers are strong, but scanners report a server that lets the client choose.
    server.ignore_client_order = true;
    let mut client = ClientConfig::builder_with_details(provider, time)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::clone(trust) as _)
        .with_client_auth_cert(files.chain.clone(), files.key.clone_key())?;
    client.resumption = Resumption::disabled();
    client.alpn_protocols = Alpn::Http2.protocols();
    Ok((server, client))
}

/// Returns the certificate that expires first.
fn check_own(
    config: &TlsConfig,
    files: &Files,
    trust: &Trust,
    purpose: &Purpose,
    now: TimestampMs,
) -> Result<Certificate, String> {
    let chain: Result<Vec<_>, _> = files
        .chain
        .iter()
        .map(|der| Certificate::parse(der))
        .collect();
    let chain = chain.map_err(|_| "the certificate is malformed")?;
    let own = &chain[0];
    let names = purpose.hosts.iter().map(|host| {
        server_name(host)
            .map_err(|_| format!("no certificate can cover the advertised host {host:?}"))
    });
    let names = names.collect::<Result<Vec<_>, _>>()?;
    if purpose.holder == Holder::Listener {
        let checked = check_for_listener(files, own, &names, now);
        return checked
            .map(|()| own.clone())
            .map_err(|error| explain(&error, own, config));
    }
    let verify = |role| {
        let verified = trust.verify(&files.chain[0], &files.chain[1..], &role, unix_time(now));
        verified.map_err(|error| explain(&error, own, config))
    };
    let authority = match (verify(Role::Client), purpose.holder, names.first()) {
        (Err(_), Holder::OnlyNode, Some(name)) => {
            let authority = verify(Role::Server(name.clone()))?;
            tracing::warn!(
                "the certificate is for servers only, so no other node can join this one"
            );
            authority
        }
        (verified, ..) => verified?,
    };
    if !config
        .rules
        .identify(own)
        .is_ok_and(|holder| holder.is_node)
    {
        return Err(format!(
            "{} is not a node: use a certificate with the URI {NODE_URI}, as `quipu cert node` creates it, or check --node-principals and --principal-rules",
            own.subject
        ));
    }
    for name in names {
        verify(Role::Server(name))?;
    }
    let first = chain
        .iter()
        .chain([authority])
        .min_by_key(|certificate| certificate.not_after);
    Ok(first.unwrap_or(own).clone())
}

fn check_for_listener(
    files: &Files,
    own: &Certificate,
    names: &[ServerName<'_>],
    now: TimestampMs,
) -> Result<(), Error> {
    let (time, not_before, not_after) = (
        unix_time(now),
        unix_time(own.not_before),
        unix_time(own.not_after),
    );
    if time > not_after {
        return Err(CertificateError::ExpiredContext { time, not_after }.into());
    }
    if time < not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before }.into());
    }
    let parsed = ParsedCertificate::try_from(&files.chain[0])?;
    names
        .iter()
        .try_for_each(|name| verify_server_name(&parsed, name))
}

fn explain(error: &Error, own: &Certificate, config: &TlsConfig) -> String {
    if let Some(cause) = pem::explain_error(error) {
        return cause.to_owned();
    }
    let Error::InvalidCertificate(error) = error else {
        return error.to_string();
    };
    let time = |time: &UnixTime| {
        format_time(TimestampMs::new(0).plus(Duration::from_secs(time.as_secs())))
    };
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("the certificate expired at {}: renew it", time(not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => format!(
            "the certificate is not valid before {}: check the clock",
            time(not_before)
        ),
        CertificateError::NotValidForNameContext { expected, .. } => format!(
            "the certificate covers {:?}, but not the advertised host {}: issue one that does, or advertise another address",
            own.hosts,
            expected.to_str()
        ),
        CertificateError::UnknownIssuer | CertificateError::BadSignature => format!(
            "no CA in {} has issued the certificate: add its CA there",
            config.ca.display()
        ),
        CertificateError::Revoked => "the certificate is revoked: issue a new one".to_owned(),
        error => format!("the certificate must be valid for both servers and clients: {error}"),
    }
}

fn format_time(time: TimestampMs) -> String {
    time.to_rfc3339().unwrap_or_else(|| time.get().to_string())
}

pub(super) fn unix_time(time: TimestampMs) -> UnixTime {
    UnixTime::since_unix_epoch(time.since(TimestampMs::new(0)))
}

#[derive(Debug)]
struct ClockTime(Arc<dyn Clock>);

impl TimeProvider for ClockTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(self.0.now()))
    }
}

//! Reloads the certificates of a node, and ends connections whose certificates become invalid.

use std::{
    io,
    net::IpAddr,
    sync::{Arc, Weak},
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use quipu_auth::{Certificate, CertifiedClient};
use quipu_model::TimestampMs;
use quipu_storage::io::Clock;
use rustls::{CommonState, pki_types::CertificateDer};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{
    config::{Alpn, TlsConfig},
    files::{Crls, Files, TlsError, read_crls},
    generation::{Generation, Purpose, unix_time},
    trust::Role,
};
use crate::{audit::AuditLog, cutoff::Cutoff};

/// The current certificates of a node.
#[derive(Debug)]
pub(crate) struct Certificates {
    config: TlsConfig,
    purpose: Purpose,
    clock: Arc<dyn Clock>,
    current: ArcSwap<Generation>,
    reload_error: Mutex<Option<TlsError>>,
    peers: Mutex<Vec<Peer>>,
    expiry: Gauge,
    reload_failures: Counter,
    invalidated: AuditLog,
}

impl Certificates {
    /// Reads and checks the files. This function blocks.
    pub(crate) fn load(
        config: TlsConfig,
        purpose: Purpose,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Result<Self, TlsError> {
        let files = Files::read(&config, read_crls(&config, &Crls::new())?)?;
        let first = Generation::new(&config, files, &purpose, &clock)?;
        let (expiry, reload_failures) = (Gauge::default(), Counter::default());
        expiry.set(first.first_to_expire.not_after.get() / 1000);
        registry.register(
            "tls_certificate_expiry_timestamp_seconds",
            "The Unix time at which the node's certificate or one of its issuers expires",
            expiry.clone(),
        );
        registry.register(
            "tls_reload_failures",
            "Failed attempts to load changed certificates",
            reload_failures.clone(),
        );
        Ok(Self {
            config,
            purpose,
            clock,
            current: ArcSwap::from_pointee(first),
            reload_error: Mutex::default(),
            peers: Mutex::default(),
            expiry,
            reload_failures,
            invalidated: AuditLog::new("certificate_invalidated"),
        })
    }

    /// Uses the files if they have changed and pass all checks. This function blocks.
    pub(crate) fn reload(&self) {
        let error = self.replace().err();
        if let Some(error) = &error {
            self.reload_failures.inc();
            tracing::error!(%error, "could not reload the certificates: the previous ones stay in use");
        }
        *self.reload_error.lock() = error;
        self.check_peers();
    }

    /// An invalid certificate must not delay a revocation, nor an invalid list a renewal.
    fn replace(&self) -> Result<(), TlsError> {
        let added = self.add_crls();
        let in_use = |_| self.current.load().files.crls.clone();
        let replaced = self.replace_certificates(added.clone().unwrap_or_else(in_use));
        added.and(replaced)
    }

    /// Applies the revocation lists of the file, and returns them. The earlier lists stay until all
    /// files are valid, because the new ones can belong to a CA that is not in use yet.
    fn add_crls(&self) -> Result<Crls, TlsError> {
        let current = self.current.load_full();
        let crls = read_crls(&self.config, &current.files.crls)?;
        if let Some(next) = current.with_added(&self.config, &crls, &self.clock)? {
            self.current.store(Arc::new(next));
            tracing::info!("reloaded the revocation list");
        }
        Ok(crls)
    }

    fn replace_certificates(&self, crls: Crls) -> Result<(), TlsError> {
        let current = self.current.load_full();
        let files = Files::read(&self.config, crls)?;
        if files != current.files || !current.is_checked {
            let next = Generation::new(&self.config, files, &self.purpose, &self.clock)?;
            let expiry = next.first_to_expire.not_after;
            self.current.store(Arc::new(next));
            self.expiry.set(expiry.get() / 1000);
            tracing::info!(expiry = expiry.to_rfc3339(), "reloaded the certificates");
        }
        Ok(())
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let error = self.reload_error.lock().clone();
        let failed = error.map(|error| {
            format!("could not reload the certificates, so the previous ones stay in use: {error}")
        });
        let expiring = self.current.load().expiry_warning(self.clock.now());
        failed.into_iter().chain(expiring).collect()
    }

    /// Ends the connections whose certificates are no longer valid. This function blocks: after a
    /// reload, it verifies every certificate again.
    pub(crate) fn check_peers(&self) {
        // Handshakes must not wait for the lock in the meantime.
        let mut peers = std::mem::take(&mut *self.peers.lock());
        let (current, now) = (self.current.load_full(), self.clock.now());
        peers.retain_mut(|peer| {
            let Some(cutoff) = peer.cutoff.upgrade() else {
                return false;
            };
            let Err(error) = peer.check(&current, now) else {
                return true;
            };
            let reason = format!(
                "the certificate of {} is no longer valid: {error}",
                peer.holder.principal
            );
            cutoff.cut(&reason);
            self.invalidated.record(peer.address, reason);
            false
        });
        self.peers.lock().append(&mut peers);
    }

    /// Starts a handshake with the current certificates.
    pub(crate) fn handshake(&self) -> Handshake<'_> {
        Handshake {
            certificates: self,
            generation: self.current.load_full(),
            started: self.clock.now(),
        }
    }
}

/// The certificates that one handshake uses.
#[derive(Debug)]
pub(crate) struct Handshake<'a> {
    certificates: &'a Certificates,
    generation: Arc<Generation>,
    started: TimestampMs,
}

impl Handshake<'_> {
    pub(crate) fn acceptor(&self, alpn: Alpn) -> TlsAcceptor {
        Arc::clone(&self.generation.servers[alpn as usize]).into()
    }

    pub(crate) fn connector(&self) -> TlsConnector {
        Arc::clone(&self.generation.client).into()
    }

    /// Returns the holder of the other side's certificate. `cutoff` ends the connection when that
    /// certificate becomes invalid.
    pub(crate) fn finish(
        self,
        session: &CommonState,
        role: Role,
        address: IpAddr,
        cutoff: &Arc<Cutoff>,
    ) -> io::Result<Option<CertifiedClient>> {
        let Some(chain @ [leaf, ..]) = session.peer_certificates() else {
            return Ok(None);
        };
        let Certificates {
            config,
            current,
            clock,
            peers,
            ..
        } = self.certificates;
        let leaf = Certificate::parse(leaf).map_err(io::Error::other)?;
        let holder = config.rules.identify(&leaf).map_err(|error| {
            io::Error::other(format!("certificate {:?}: {error}", leaf.subject))
        })?;
        let mut peer = Peer {
            chain: chain.to_vec(),
            role,
            holder: holder.clone(),
            address,
            verified_by: Arc::downgrade(&self.generation),
            verified_until: next_expiry(chain, self.started),
            cutoff: Arc::downgrade(cutoff),
        };
        // The certificates may have changed during the handshake.
        peer.check(&current.load(), clock.now())
            .map_err(io::Error::other)?;
        peers.lock().push(peer);
        Ok(Some(holder))
    }
}

/// The other side of an established connection.
#[derive(Debug)]
struct Peer {
    chain: Vec<CertificateDer<'static>>,
    role: Role,
    holder: CertifiedClient,
    address: IpAddr,
    verified_by: Weak<Generation>,
    verified_until: TimestampMs,
    cutoff: Weak<Cutoff>,
}

impl Peer {
    fn check(&mut self, current: &Arc<Generation>, now: TimestampMs) -> Result<(), rustls::Error> {
        if self.verified_by.as_ptr() != Arc::as_ptr(current) || now > self.verified_until {
            current
                .trust
                .verify(&self.chain[0], &self.chain[1..], &self.role, unix_time(now))?;
            self.verified_by = Arc::downgrade(current);
            self.verified_until = next_expiry(&self.chain, now);
        }
        Ok(())
    }
}

/// A valid chain may contain expired certificates that its verification did not need.
fn next_expiry(chain: &[CertificateDer<'_>], now: TimestampMs) -> TimestampMs {
    let ends = chain
        .iter()
        .map(|der| Certificate::parse(der).map_or(now, |parsed| parsed.not_after));
    ends.filter(|end| unix_time(*end) >= unix_time(now))
        .min()
        .unwrap_or(now)
}

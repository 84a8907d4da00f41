//! TLS connections to the brokers of another cluster.

use std::{io, sync::Arc};

use quipu_model::pem;
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs, pki_types::CertificateDer};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use super::{files::parse_pem, pins::PinsOrRoots, trust::server_name};

/// The CAs and the client certificate for another cluster.
#[derive(Clone, Debug)]
pub struct OutsideTls(Arc<ClientConfig>);

impl OutsideTls {
    /// Parses PEM texts, of which an empty one counts as absent. `pins` are the SHA-256
    /// fingerprints of trusted certificates. Without them and `ca`, it reads the system's CAs, and
    /// blocks meanwhile.
    ///
    /// # Errors
    /// Returns the problem of an invalid text, which it never quotes.
    pub fn load(
        (ca, pins): (&str, &[String]),
        certificate: &str,
        key: &str,
    ) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match ca {
            "" if !pins.is_empty() => Vec::new(),
            "" => rustls_native_certs::load_native_certs().certs,
            _ => parse_pem::<CertificateDer<'static>>(ca.as_bytes(), "CA certificate")?,
        });
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = PinsOrRoots::new(pins, roots, &provider)?;
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        if certificate.is_empty() && key.is_empty() {
            return Ok(Self(Arc::new(builder.with_no_client_auth())));
        }
        let chain = parse_pem(certificate.as_bytes(), "client certificate")?;
        let key = parse_pem(key.as_bytes(), "unencrypted private key")?.swap_remove(0);
        let config = builder.with_client_auth_cert(chain, key).map_err(|error| {
            pem::explain_error(&error).unwrap_or("the private key belongs to another certificate")
        })?;
        Ok(Self(Arc::new(config)))
    }

    /// Performs the handshake.
    ///
    /// # Errors
    /// Returns an error if the connection breaks. A certificate that is not trusted for `host`
    /// gives [`io::ErrorKind::PermissionDenied`], with the cause and the fingerprint.
    pub async fn connect(
        &self,
        host: &str,
        tcp: TcpStream,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Sync + Unpin + use<>> {
        let name = server_name(host).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::clone(&self.0));
        connector.connect(name, tcp).await.map_err(|error| {
            match error.get_ref().and_then(|it| it.downcast_ref()) {
                Some(rustls::Error::General(cause)) => {
                    io::Error::new(io::ErrorKind::PermissionDenied, cause.clone())
                }
                _ => error,
            }
        })
    }
}

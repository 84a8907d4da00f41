//! The TLS settings of a client, and the files that they name.

use std::{
    fmt::Display,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    sync::Arc,
};

use quipu_model::{pem, text};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tokio_rustls::TlsConnector;

use crate::error::{Error, Result};

/// The name of HTTP/2 in the TLS handshake.
pub(crate) const ALPN_HTTP2: &[u8] = b"h2";

const MAX_FILE_BYTES: u64 = 16 << 20;

/// The TLS settings of a [`Client`](crate::Client). All files are in the PEM format.
///
/// The client reads the files for each new connection, so renewed certificates need no restart. It
/// always verifies that a broker's certificate is valid for the host in the broker's address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsConfig {
    /// The certificates of the trusted CAs. `None` selects those of the operating system.
    pub ca: Option<PathBuf>,
    /// The client certificate. [`Credentials`](crate::Credentials) take precedence over it.
    pub identity: Option<TlsIdentity>,
}

/// The files with which a client proves its identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsIdentity {
    /// The certificate, followed by those of any intermediate CAs.
    pub cert: PathBuf,
    /// The unencrypted private key.
    pub key: PathBuf,
}

impl TlsConfig {
    /// Returns the settings for a directory that `quipu cert` has written.
    ///
    /// The client trusts `ca.crt`. It presents `client.crt` or else `node.crt`, if one exists.
    pub fn from_dir(dir: impl AsRef<Path>) -> Self {
        let dir = dir.as_ref();
        let identities = ["client", "node"].map(|name| TlsIdentity {
            cert: dir.join(format!("{name}.crt")),
            key: dir.join(format!("{name}.key")),
        });
        Self {
            ca: Some(dir.join("ca.crt")),
            identity: identities
                .into_iter()
                .find(|identity| identity.cert.exists()),
        }
    }

    /// Reads the files.
    pub(crate) async fn load(&self) -> Result<TlsConnector> {
        let config = self.clone();
        tokio::task::spawn_blocking(move || connector(config.roots()?, config.identity.as_ref()))
            .await
            .map_err(Error::unsent)?
    }

    fn roots(&self) -> Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        match &self.ca {
            Some(path) => {
                for certificate in read_certificates(path)? {
                    roots
                        .add(certificate)
                        .map_err(|error| file_error("certificate", path, error))?;
                }
            }
            None => {
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            }
        }
        Ok(roots)
    }
}

fn connector(roots: RootCertStore, identity: Option<&TlsIdentity>) -> Result<TlsConnector> {
    // The application may link several providers, in which case rustls has no default.
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(Error::invalid)?
        .with_root_certificates(roots);
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(TlsIdentity { cert, key }) => {
            let secret = read_pem::<PrivateKeyDer>(key, "private key")?.swap_remove(0);
            builder.with_client_auth_cert(read_certificates(cert)?, secret).map_err(|error| {
                let (key, cert) = (key.display(), cert.display());
                if let Some(cause) = pem::explain_error(&error) {
                    return Error::invalid(format_args!("cannot use {cert} with {key}: {cause}"));
                }
                Error::invalid(format_args!(
                    "{key} cannot be used with {cert} ({error}): use the key of this certificate"
                ))
            })?
        }
    };
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    // Each connection has its own configuration, so no other could resume its session.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config).into())
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    read_pem(path, "certificate")
}

/// Returns at least one object.
#[expect(clippy::disallowed_methods, reason = "the application's own files")]
fn read_pem<T: PemObject>(path: &Path, content: &str) -> Result<Vec<T>> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .map_err(|error| file_error(content, path, error))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(file_error(content, path, "the file is larger than 16 MiB"));
    }
    let text = text::normalize(&bytes).map_err(|error| file_error(content, path, error))?;
    // The parser's errors can quote the file, which may contain a key.
    let cause = match T::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>() {
        Ok(objects) if !objects.is_empty() => return Ok(objects),
        Ok(_) => "the file contains none",
        Err(_) => "the file is damaged, or has lost its line breaks",
    };
    Err(match pem::explain_file(&text) {
        Some(cause) => Error::invalid(format_args!(
            "cannot read a {content} from {}: {cause}",
            path.display()
        )),
        None => file_error(content, path, cause),
    })
}

fn file_error(content: &str, path: &Path, cause: impl Display) -> Error {
    Error::invalid(format_args!(
        "cannot read a {content} from {} ({cause}): use a readable PEM file",
        path.display()
    ))
}

//! Reads the PEM files of a node.

use std::{
    fmt::Display,
    fs::File,
    io::Read,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use quipu_model::{pem, text::normalize};
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, pem::PemObject,
};

use super::config::TlsConfig;

const MAX_FILE_BYTES: u64 = 16 << 20;

/// A certificate, key or revocation list that the node cannot use.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{path}: {problem}")]
pub struct TlsError {
    path: PathBuf,
    problem: String,
}

impl TlsError {
    pub(super) fn new(path: &Path, problem: impl Display) -> Self {
        Self {
            path: path.to_owned(),
            problem: problem.to_string(),
        }
    }
}

pub(super) type Crls = Vec<CertificateRevocationListDer<'static>>;

/// The contents of the files. `chain` and `authorities` are not empty.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Files {
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
    pub(super) authorities: Vec<CertificateDer<'static>>,
    pub(super) crls: Crls,
}

impl Files {
    /// Reads the files other than that of the revocation lists.
    pub(super) fn read(config: &TlsConfig, crls: Crls) -> Result<Self, TlsError> {
        Ok(Self {
            chain: read_pem(&config.cert, "certificate")?,
            key: read_key(&config.key)?,
            authorities: read_pem(&config.ca, "certificate")?,
            crls,
        })
    }

    /// Returns a copy that also has these lists, or `None` if it has them all.
    pub(super) fn with_added(&self, crls: &Crls) -> Option<Self> {
        let new = crls.iter().filter(|it| !self.crls.contains(it));
        let crls: Crls = new.chain(&self.crls).cloned().collect();
        (crls.len() > self.crls.len()).then(|| Self {
            chain: self.chain.clone(),
            key: self.key.clone_key(),
            authorities: self.authorities.clone(),
            crls,
        })
    }
}

pub(super) fn read_crls(config: &TlsConfig, in_use: &Crls) -> Result<Crls, TlsError> {
    match &config.crl {
        // A list that disappears by mistake must not make revoked certificates valid again.
        Some(path) if !in_use.is_empty() || path.try_exists().unwrap_or(true) => {
            read_pem(path, "revocation list")
        }
        _ => Ok(Vec::new()),
    }
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let metadata = path
        .metadata()
        .map_err(|error| TlsError::new(path, error))?;
    if metadata.permissions().mode() & 0o006 != 0 {
        return Err(TlsError::new(
            path,
            "other users can read or change this private key: run `chmod 600` on it",
        ));
    }
    Ok(read_pem(path, "unencrypted private key")?.swap_remove(0))
}

/// Returns at least one object.
#[expect(
    clippy::disallowed_methods,
    reason = "certificates are not part of the data directory"
)]
pub(super) fn read_pem<T: PemObject>(path: &Path, what: &str) -> Result<Vec<T>, TlsError> {
    let mut text = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut text))
        .map_err(|error| TlsError::new(path, error))?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(TlsError::new(
            path,
            format!("the file is larger than {MAX_FILE_BYTES} bytes"),
        ));
    }
    parse_pem(&text, what).map_err(|problem| TlsError::new(path, problem))
}

/// Returns at least one object from the contents of a file.
pub(super) fn parse_pem<T: PemObject>(text: &[u8], what: &str) -> Result<Vec<T>, String> {
    let text = normalize(text).map_err(|error| error.to_string())?;
    // The parser's errors can quote the file, which may contain a key.
    let objects = T::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>().ok();
    objects
        .filter(|objects| !objects.is_empty())
        .ok_or_else(|| match pem::explain_file(&text) {
            Some(cause) => cause.to_owned(),
            None => format!("the file is damaged or contains no {what} in PEM format"),
        })
}

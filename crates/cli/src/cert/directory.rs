//! The files of a CA and of the certificates that it has issued.

use std::{
    fs::File,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use quipu_auth::{
    ExposeSecret,
    authority::{CertificateAuthority, Issued},
};

use crate::{
    files::{self, Readers},
    values::now,
};

pub(crate) const CA_CERTIFICATE: &str = "ca.crt";
const CA_KEY: &str = "ca.key";
const REVOCATIONS: &str = "crl.pem";
/// Commands on the machine of a node use these names.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A directory with a CA. It is locked, so that concurrent commands lose no revocation.
pub(crate) struct CaDirectory {
    path: PathBuf,
    authority: CertificateAuthority,
    _lock: File,
}

impl CaDirectory {
    pub(crate) fn exists(path: &Path) -> bool {
        [CA_KEY, CA_CERTIFICATE]
            .iter()
            .any(|name| path.join(name).exists())
    }

    /// Stores a new CA. Fails if the directory already has one.
    pub(crate) fn create(path: &Path, authority: &CertificateAuthority) -> Result<Self> {
        ensure!(
            !Self::exists(path),
            "{} already contains a CA: add certificates with `quipu cert node` and `quipu cert user`, or choose another directory",
            path.display()
        );
        let Issued { certificate, key } = authority.pem();
        files::create(&path.join(CA_KEY), key.expose_secret(), Readers::Owner)?;
        files::create(&path.join(CA_CERTIFICATE), certificate, Readers::All)?;
        Self::open(path)
    }

    pub(crate) fn open(path: &Path) -> Result<Self> {
        let key = path.join(CA_KEY);
        ensure!(
            key.exists(),
            "{} does not exist: give the directory that `quipu cert init` created",
            key.display()
        );
        let lock = files::lock(&key)?;
        let certificates = files::read(&path.join(CA_CERTIFICATE))?;
        let authority = CertificateAuthority::from_pem(&certificates, &files::read(&key)?)
            .with_context(|| format!("cannot load the CA in {}", path.display()))?;
        Ok(Self {
            path: path.to_owned(),
            authority,
            _lock: lock,
        })
    }

    /// Issues or renews the certificate of a node, and returns its directory.
    pub(crate) fn issue_node(&self, hosts: &[String], lifetime: Duration) -> Result<PathBuf> {
        let mut hosts = hosts.to_vec();
        for local in LOCAL_HOSTS.map(str::to_owned) {
            if !hosts.contains(&local) {
                hosts.push(local);
            }
        }
        let issued = self
            .authority
            .issue_node(&hosts, now()..now().plus(lifetime))?;
        let dir = self.store("nodes", &hosts[0], "node", &issued)?;
        let lists = self.revocations()?;
        if !lists.is_empty() {
            files::replace(&dir.join(REVOCATIONS), &lists, Readers::All)?;
        }
        Ok(dir)
    }

    /// Issues or renews the certificate of a user, and returns its directory.
    pub(crate) fn issue_user(&self, name: &str, lifetime: Duration) -> Result<PathBuf> {
        let issued = self
            .authority
            .issue_user(name, now()..now().plus(lifetime))?;
        let dir = self.store("users", name, "client", &issued)?;
        let key_store = format!("{}{}", issued.key.expose_secret(), issued.certificate);
        files::replace(&dir.join("client.pem"), &key_store, Readers::Owner)?;
        Ok(dir)
    }

    /// Returns the certificate of the node with this first host, if there is one.
    pub(super) fn find_node(&self, host: &str) -> Option<PathBuf> {
        Some(self.path.join("nodes").join(host).join("node.crt")).filter(|it| it.exists())
    }

    /// Returns the certificate of a user, if there is one.
    pub(super) fn find_user(&self, name: &str) -> Option<PathBuf> {
        Some(self.path.join("users").join(name).join("client.crt")).filter(|it| it.exists())
    }

    /// Revokes a certificate, and returns the path of the revocation list.
    pub(super) fn revoke(&self, certificate: &Path) -> Result<PathBuf> {
        let lists = self
            .authority
            .revoke(&files::read(certificate)?, &self.revocations()?, now())
            .with_context(|| format!("cannot revoke {}", certificate.display()))?;
        let nodes = entries(&self.path.join("nodes"))?;
        for dir in [&self.path]
            .into_iter()
            .chain(&nodes)
            .filter(|dir| dir.is_dir())
        {
            files::replace(&dir.join(REVOCATIONS), &lists, Readers::All)?;
        }
        Ok(self.path.join(REVOCATIONS))
    }

    /// Returns the current certificates, and those that renewals have replaced.
    pub(super) fn all_certificates(&self) -> Result<Vec<PathBuf>> {
        let replaced = entries(&self.path.join("replaced"))?;
        Ok([certificate_files(&self.path)?, replaced].concat())
    }

    fn revocations(&self) -> Result<String> {
        let path = self.path.join(REVOCATIONS);
        match path.try_exists()? {
            true => files::read(&path),
            false => Ok(String::new()),
        }
    }

    fn store(&self, parent: &str, name: &str, stem: &str, issued: &Issued) -> Result<PathBuf> {
        ensure!(
            !name.starts_with('.') && !name.contains('/'),
            "{name:?} cannot name a directory: choose a name without a slash or a leading dot"
        );
        let dir = self.path.join(parent).join(name);
        let certificate = dir.join(stem).with_extension("crt");
        if certificate.exists() {
            // The old certificate stays valid, and revoking it needs its serial number.
            let kept = self
                .path
                .join(format!("replaced/{stem}-{name}-{}.crt", now()));
            files::create(&kept, &files::read(&certificate)?, Readers::All)?;
        }
        let trusted = &self.authority.pem().certificate;
        files::replace(&dir.join(CA_CERTIFICATE), trusted, Readers::All)?;
        files::replace(
            &certificate.with_extension("key"),
            issued.key.expose_secret(),
            Readers::Owner,
        )?;
        files::replace(&certificate, &issued.certificate, Readers::All)?;
        Ok(dir)
    }
}

/// Returns the certificates in the directory of a CA, a node or a user. A file is returned itself.
pub(super) fn certificate_files(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut found = entries(path)?;
    for (parent, name) in [("nodes", "node.crt"), ("users", "client.crt")] {
        found.extend(
            entries(&path.join(parent))?
                .iter()
                .map(|dir| dir.join(name)),
        );
    }
    found.retain(|file| file.is_file() && file.extension().is_some_and(|it| it == "crt"));
    ensure!(
        !found.is_empty(),
        "{} contains no .crt files",
        path.display()
    );
    Ok(found)
}

/// Returns the sorted entries of a directory. A missing directory has none.
fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    if dir.exists() {
        for entry in dir
            .read_dir()
            .with_context(|| format!("cannot read {}", dir.display()))?
        {
            paths.push(entry?.path());
        }
    }
    paths.sort();
    Ok(paths)
}

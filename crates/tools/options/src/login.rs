//! The options with which client commands encrypt and authenticate.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use anyhow::{Context, Result};
use clap::Args;
use quipu_client::{Credentials, SecretString, TlsConfig, TlsIdentity};

use crate::files;

const HEADING: &str = "Security options";

#[derive(Clone, Debug, Args)]
pub struct LoginArgs {
    /// A directory with ca.crt, and optionally with client.crt and client.key or with node.crt and
    /// node.key
    #[arg(long, env = "QUIPU_CERTS_DIR", value_name = "DIR", help_heading = HEADING)]
    certs_dir: Option<PathBuf>,
    /// The CA certificates that verify the brokers, in PEM format
    #[arg(long, env = "QUIPU_TLS_CA", value_name = "FILE", help_heading = HEADING)]
    tls_ca: Option<PathBuf>,
    /// Verify the brokers with the CAs of the operating system. This is the default for
    /// credentials without a CA
    #[arg(long, env = "QUIPU_TLS_SYSTEM_ROOTS", conflicts_with = "tls_ca", help_heading = HEADING)]
    tls_system_roots: bool,
    /// The client certificate, in PEM format
    #[arg(long, env = "QUIPU_TLS_CERT", value_name = "FILE", requires = "tls_key", help_heading = HEADING)]
    tls_cert: Option<PathBuf>,
    /// The key of the client certificate, in PEM format
    #[arg(long, env = "QUIPU_TLS_KEY", value_name = "FILE", requires = "tls_cert", help_heading = HEADING)]
    tls_key: Option<PathBuf>,
    /// Authenticate as this user with a password
    #[arg(long = "user", env = "QUIPU_USER", value_name = "NAME", help_heading = HEADING)]
    login_user: Option<String>,
    /// A file with the password of --user [default: ask on the terminal]
    #[arg(long, env = "QUIPU_PASSWORD_FILE", value_name = "FILE", requires = "login_user", help_heading = HEADING)]
    password_file: Option<PathBuf>,
    /// Authenticate with the OpenID Connect token in this file
    #[arg(long, env = "QUIPU_TOKEN_FILE", value_name = "FILE", conflicts_with = "login_user", help_heading = HEADING)]
    token_file: Option<PathBuf>,
    /// A command that connects several times reads the password once.
    #[arg(skip)]
    password: Arc<OnceLock<SecretString>>,
}

impl LoginArgs {
    /// Returns `None` for plaintext. Each of the options turns on TLS.
    pub fn tls(&self) -> Option<TlsConfig> {
        let dir = self
            .certs_dir
            .as_ref()
            .map(TlsConfig::from_dir)
            .unwrap_or_default();
        let pair = self.tls_cert.clone().zip(self.tls_key.clone());
        let identity = pair
            .map(|(cert, key)| TlsIdentity { cert, key })
            .or(dir.identity);
        let ca = self
            .tls_ca
            .clone()
            .or(dir.ca)
            .filter(|_| !self.tls_system_roots);
        let has_credentials =
            identity.is_some() || self.login_user.is_some() || self.token_file.is_some();
        (ca.is_some() || self.tls_system_roots || has_credentials)
            .then_some(TlsConfig { ca, identity })
    }

    pub fn credentials(&self) -> Result<Option<Credentials>> {
        let Some(user) = &self.login_user else {
            return Ok(self.token_file.clone().map(Credentials::token_file));
        };
        let password = match (self.password.get(), &self.password_file) {
            (Some(known), _) => known.clone(),
            (None, Some(file)) => files::read_password(file)?,
            (None, None) => rpassword::prompt_password(format!("Password of {user}: "))
                .context("cannot ask for the password: use --password-file")?
                .into(),
        };
        let password = self.password.get_or_init(|| password).clone();
        Ok(Some(Credentials::password(user, password)))
    }
}

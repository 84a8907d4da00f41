//! The options with which client commands encrypt and authenticate.

use std::{
    ffi::OsStr,
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Command};
use quipu_client::{Credentials, SecretString, TlsConfig, TlsIdentity};

use crate::files;

const HEADING: &str = "Security options";

// The rules between the options are in `check`, because clap would apply them before a flag has
// replaced a variable, and before a profile has named the user.
#[derive(Clone, Debug, Default, Args)]
pub struct LoginArgs {
    /// A directory with ca.crt, and optionally with client.crt and client.key or with node.crt and
    /// node.key
    #[arg(long, env = "QUIPU_CERTS_DIR", value_name = "DIR", help_heading = HEADING)]
    pub(crate) certs_dir: Option<PathBuf>,
    /// The CA certificates that verify the brokers, in PEM format
    #[arg(long, env = "QUIPU_TLS_CA", value_name = "FILE", help_heading = HEADING)]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Verify the brokers with the CAs of the operating system. This is the default for
    /// credentials without a CA
    #[arg(long, env = "QUIPU_TLS_SYSTEM_ROOTS", help_heading = HEADING)]
    pub(crate) tls_system_roots: bool,
    /// The client certificate, in PEM format
    #[arg(long, env = "QUIPU_TLS_CERT", value_name = "FILE", help_heading = HEADING)]
    pub(crate) tls_cert: Option<PathBuf>,
    /// The key of the client certificate, in PEM format
    #[arg(long, env = "QUIPU_TLS_KEY", value_name = "FILE", help_heading = HEADING)]
    pub(crate) tls_key: Option<PathBuf>,
    /// Authenticate as this user with a password
    #[arg(long = "user", env = "QUIPU_USER", value_name = "NAME", help_heading = HEADING)]
    pub(crate) login_user: Option<String>,
    /// A file with the password of --user [default: ask on the terminal]
    #[arg(long, env = "QUIPU_PASSWORD_FILE", value_name = "FILE", help_heading = HEADING)]
    pub(crate) password_file: Option<PathBuf>,
    /// Authenticate with the OpenID Connect token in this file
    #[arg(long, env = "QUIPU_TOKEN_FILE", value_name = "FILE", help_heading = HEADING)]
    pub(crate) token_file: Option<PathBuf>,
}

impl LoginArgs {
    /// Makes these options of a command ignore the variables that `is_ignored` selects by name.
    pub fn without_variables(command: Command, is_ignored: &dyn Fn(&OsStr) -> bool) -> Command {
        command.mut_args(|option| {
            let is_login = option.get_help_heading() == Some(HEADING);
            match is_login && option.get_env().is_some_and(is_ignored) {
                true => option.env(None),
                false => option,
            }
        })
    }

    /// Drops the values of variables that contradict a flag, or those of all variables.
    pub(crate) fn drop_variables(&mut self, is_typed: &dyn Fn(&str) -> bool, all: bool) {
        let stays = |id, rival: Option<&str>| is_typed(id) || !(all || rival.is_some_and(is_typed));
        for (path, id, rival) in [
            (&mut self.certs_dir, "certs_dir", None),
            (&mut self.tls_ca, "tls_ca", Some("tls_system_roots")),
            (&mut self.tls_cert, "tls_cert", None),
            (&mut self.tls_key, "tls_key", None),
            (&mut self.password_file, "password_file", Some("token_file")),
            (&mut self.token_file, "token_file", Some("login_user")),
        ] {
            path.take_if(|_| !stays(id, rival));
        }
        self.tls_system_roots &= stays("tls_system_roots", Some("tls_ca"));
        self.login_user
            .take_if(|_| !stays("login_user", Some("token_file")));
    }

    /// Checks that the options fit together.
    pub(crate) fn check(&self) -> Result<()> {
        ensure!(
            self.tls_ca.is_none() || !self.tls_system_roots,
            "--tls-ca cannot be used with --tls-system-roots: remove one of them"
        );
        ensure!(
            self.tls_cert.is_some() == self.tls_key.is_some(),
            "--tls-cert and --tls-key are required together: give both"
        );
        ensure!(
            self.login_user.is_none() || self.token_file.is_none(),
            "--user cannot be used with --token-file: remove one of them"
        );
        ensure!(
            self.password_file.is_none() || self.login_user.is_some(),
            "--user is required with --password-file: name the user"
        );
        Ok(())
    }

    /// Returns the CA and the certificate that the options name.
    fn tls_files(&self) -> TlsConfig {
        let dir = self.certs_dir.as_ref().map(TlsConfig::from_dir);
        let dir = dir.unwrap_or_default();
        let pair = self.tls_cert.clone().zip(self.tls_key.clone());
        let ca = self.tls_ca.clone().or(dir.ca);
        TlsConfig {
            ca: ca.filter(|_| !self.tls_system_roots),
            identity: pair
                .map(|(cert, key)| TlsIdentity { cert, key })
                .or(dir.identity),
        }
    }

    /// Adds the CA and the identity of a profile, unless these options have their own.
    fn complete(&mut self, profile: Self) {
        let (own, stored) = (self.tls_files(), profile.tls_files());
        if own.ca.is_none() && !self.tls_system_roots {
            (self.tls_ca, self.tls_system_roots) = (stored.ca, profile.tls_system_roots);
        }
        let has_certificate =
            own.identity.is_some() || self.tls_cert.is_some() || self.tls_key.is_some();
        // A listener can demand a certificate in addition to a password or a token.
        if !has_certificate {
            (self.tls_cert, self.tls_key) = stored.identity.map(|it| (it.cert, it.key)).unzip();
        }
        let is_other_identity = match &self.login_user {
            Some(_) => self.login_user != profile.login_user,
            None => has_certificate || self.token_file.is_some(),
        };
        if !is_other_identity {
            self.login_user = profile.login_user;
            self.password_file = self.password_file.take().or(profile.password_file);
            self.token_file = self.token_file.take().or(profile.token_file);
        }
    }
}

/// How a command encrypts and authenticates.
#[derive(Clone, Debug)]
pub struct Login {
    options: LoginArgs,
    /// A command that connects several times reads the password or the token once.
    secret: Arc<OnceLock<SecretString>>,
}

impl Login {
    pub(crate) fn new(mut options: LoginArgs, profile: Option<LoginArgs>) -> Result<Self> {
        if let Some(profile) = profile {
            options.complete(profile);
        }
        options.check()?;
        Ok(Self {
            options,
            secret: Arc::default(),
        })
    }

    /// Returns the user that authenticates with a password.
    pub fn user(&self) -> Option<&str> {
        self.options.login_user.as_deref()
    }

    pub fn has_token(&self) -> bool {
        self.options.token_file.is_some()
    }

    /// Returns `None` for plaintext. Each of the options turns on TLS.
    pub fn tls(&self) -> Option<TlsConfig> {
        let files = self.options.tls_files();
        let has_credentials = files.identity.is_some() || self.user().is_some() || self.has_token();
        (files.ca.is_some() || self.options.tls_system_roots || has_credentials).then_some(files)
    }

    pub fn credentials(&self) -> Result<Option<Credentials>> {
        let Some(user) = self.user() else {
            let file = self.options.token_file.as_deref();
            return file.map(|it| self.token(it)).transpose();
        };
        let password = match (self.secret.get(), &self.options.password_file) {
            (Some(known), _) => known.clone(),
            (None, Some(file)) => files::read_password(file)?,
            (None, None) => rpassword::prompt_password(format!("Password of {user}: "))
                .context("cannot ask for the password: use --password-file")?
                .into(),
        };
        let password = self.secret.get_or_init(|| password).clone();
        Ok(Some(Credentials::password(user, password)))
    }

    /// The client reads a file again when its token expires, but standard input has only one.
    fn token(&self, file: &std::path::Path) -> Result<Credentials> {
        if !files::is_standard_stream(file) {
            return Ok(Credentials::token_file(file));
        }
        let token = match self.secret.get() {
            Some(known) => known.clone(),
            None => files::read(file)?.trim().into(),
        };
        let token = self.secret.get_or_init(|| token).clone();
        let provide = move || std::future::ready(Ok::<_, std::io::Error>(token.clone()));
        Ok(Credentials::token_provider(provide))
    }
}

//! The options that say how the nodes reach a source.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use quipu_auth::ExposeSecret;
use quipu_client::operations::mirrors::{MirrorAccess, MirrorSecrets, MirrorSource};

use crate::{files, units, values};

const HEADING: &str = "Source";
const OAUTH: &str = "OAUTHBEARER";
const IAM: &str = "AWS_MSK_IAM";
const MECHANISMS: [&str; 5] = ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN", OAUTH, IAM];

#[derive(Debug, Args)]
#[group(requires = "source")]
pub(super) struct SourceArgs {
    /// The Kafka ports of some brokers of the source, with commas between them
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', help_heading = HEADING)]
    source: Vec<String>,
    /// Use TLS, and trust the CAs of the nodes' systems
    #[arg(long, help_heading = HEADING)]
    source_tls: bool,
    /// Use TLS, and trust only the CAs in this PEM file
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    source_ca: Option<PathBuf>,
    /// Use TLS, and trust the broker certificate with this SHA-256 fingerprint; repeatable
    #[arg(long, value_name = "FINGERPRINT", value_delimiter = ',', help_heading = HEADING)]
    source_pin: Vec<String>,
    /// Use TLS with the client certificate in this PEM file
    #[arg(long, value_name = "FILE", requires = "source_key", help_heading = HEADING)]
    source_cert: Option<PathBuf>,
    /// The key of the client certificate
    #[arg(long, value_name = "FILE", requires = "source_cert", help_heading = HEADING)]
    source_key: Option<PathBuf>,
    /// Log in as this user, OAuth client or access key
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    source_user: Option<String>,
    /// A file with the user's password [default: the variable QUIPU_SOURCE_PASSWORD]
    #[arg(long, value_name = "FILE", requires = "source_user", help_heading = HEADING)]
    source_password_file: Option<PathBuf>,
    /// The SASL mechanism [default: SCRAM-SHA-256]
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    #[arg(value_parser = MECHANISMS, ignore_case = true)]
    source_mechanism: Option<String>,
    /// Log in with OAUTHBEARER, and get the tokens here. The password is the client's secret
    #[arg(long, value_name = "URL", requires = "source_user", help_heading = HEADING)]
    source_token_url: Option<String>,
    /// The scope of those tokens
    #[arg(long, value_name = "SCOPE", requires = "source_token_url", help_heading = HEADING)]
    source_scope: Option<String>,
    /// An extension that is sent with each token, such as logicalCluster=lkc-1; repeatable
    #[arg(long, value_name = "NAME=VALUE", requires = "source_token_url", help_heading = HEADING)]
    #[arg(value_parser = values::parse_pair)]
    source_extension: Vec<(String, String)>,
    /// The region for AWS_MSK_IAM [default: that in the addresses]
    #[arg(long, value_name = "REGION", requires = "source_mechanism", help_heading = HEADING)]
    source_region: Option<String>,
    /// Copy the schemas of this registry too, with their ids
    #[arg(long, value_name = "URL", help_heading = HEADING)]
    source_registry: Option<String>,
    /// Log in to the registry as this user
    #[arg(long, value_name = "NAME", requires = "source_registry", help_heading = HEADING)]
    source_registry_user: Option<String>,
    /// A file with that user's password [default: the variable QUIPU_SOURCE_REGISTRY_PASSWORD]
    #[arg(long, value_name = "FILE", requires = "source_registry_user", help_heading = HEADING)]
    source_registry_password_file: Option<PathBuf>,
}

impl SourceArgs {
    /// Reads the files. Returns `None` without `--source`.
    pub(super) fn read(&self) -> Result<Option<MirrorSource>> {
        if self.source.is_empty() {
            return Ok(None);
        }
        let mechanism = self.mechanism()?;
        let tls = self.source_tls
            || self.source_ca.is_some()
            || self.source_cert.is_some()
            || !self.source_pin.is_empty()
            || mechanism == IAM;
        if mechanism == "PLAIN" && !tls {
            eprintln!("warning: without --source-tls, PLAIN sends the password unencrypted");
        }
        if self
            .source_token_url
            .as_ref()
            .is_some_and(|it| !tls || it.starts_with("http:"))
        {
            eprintln!(
                "warning: without TLS to the brokers and for tokens, secrets travel unencrypted"
            );
        }
        Ok(Some(MirrorSource {
            addresses: self.source.iter().map(|it| it.trim().to_owned()).collect(),
            tls,
            ca_pem: certificates(self.source_ca.as_deref())?,
            certificate_pem: certificates(self.source_cert.as_deref())?,
            mechanism,
            user: self.source_user.clone().unwrap_or_default(),
            registry_url: self.source_registry.clone().unwrap_or_default(),
            registry_user: self.source_registry_user.clone().unwrap_or_default(),
            secrets: Some(self.secrets()?),
        }))
    }

    pub(super) fn access(&self) -> MirrorAccess {
        MirrorAccess {
            pins: self.source_pin.clone(),
            token_url: self.source_token_url.clone().unwrap_or_default(),
            scope: self.source_scope.clone().unwrap_or_default(),
            extensions: self.source_extension.iter().cloned().collect(),
            aws_region: self.source_region.clone().unwrap_or_default(),
        }
    }

    fn mechanism(&self) -> Result<String> {
        let (has_user, has_url) = (self.source_user.is_some(), self.source_token_url.is_some());
        let implied = has_url
            .then_some(OAUTH)
            .or(has_user.then_some(MECHANISMS[0]));
        let name = self.source_mechanism.as_deref().or(implied);
        let name = name.unwrap_or_default().to_uppercase();
        ensure!(
            has_url == (name == OAUTH),
            "--source-token-url and --source-mechanism {OAUTH} need each other"
        );
        ensure!(
            has_user || name.is_empty() || name == IAM,
            "--source-mechanism {name} needs --source-user"
        );
        Ok(name)
    }

    fn secrets(&self) -> Result<MirrorSecrets> {
        let mut secrets = MirrorSecrets::default();
        if let Some(path) = &self.source_key {
            secrets.key_pem = read_pem(path)?;
        }
        if self.source_user.is_some() {
            secrets.password = password(self.source_password_file.as_deref(), "source")?;
        }
        if self.source_registry_user.is_some() {
            let file = self.source_registry_password_file.as_deref();
            secrets.registry_password = password(file, "source-registry")?;
        }
        Ok(secrets)
    }
}

/// Java's clients have their keys and CAs in binary stores.
fn read_pem(path: &Path) -> Result<String> {
    quipu_model::text::decode(&files::read_bytes(path)?).map_err(|_| {
        anyhow!(
            "{} is not a PEM file: export a Java trust store with `keytool -list -rfc`, or convert PKCS #12 with `openssl pkcs12 -nodes`",
            path.display()
        )
    })
}

/// Returns only the certificates of a file. It can contain a key too, which is a secret.
fn certificates(path: Option<&Path>) -> Result<String> {
    let Some(path) = path else {
        return Ok(String::new());
    };
    let (begin, end) = ("-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----");
    let text = read_pem(path)?;
    let bodies = text
        .split(begin)
        .skip(1)
        .filter_map(|it| it.split_once(end));
    let found: String = bodies
        .flat_map(|(body, _)| [begin, body, end, "\n"])
        .collect();
    Some(found)
        .filter(|it| !it.is_empty())
        .with_context(|| format!("{} contains no certificate: use a PEM file", path.display()))
}

/// `prefix` is the beginning of the options' names.
fn password(file: Option<&Path>, prefix: &str) -> Result<String> {
    if let Some(path) = file {
        return Ok(files::read_password(path)?.expose_secret().to_owned());
    }
    let variable = format!("QUIPU_{}_PASSWORD", prefix.to_uppercase().replace('-', "_"));
    env::var(&variable).ok().with_context(|| {
        format!("--{prefix}-user needs a password: add --{prefix}-password-file, or set {variable}")
    })
}

/// Parses bytes per second. The API has 0 for `none`.
pub(super) fn parse_rate(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    match units::parse_bytes(text.trim_end_matches("/s"))? {
        0 => Err("use a rate such as 50MiB, or `none`".to_owned()),
        bytes => Ok(bytes as u64),
    }
}

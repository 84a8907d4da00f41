//! The security settings of a node. They name files with secrets, but contain no secrets.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum, builder::BoolishValueParser};
use quipu_auth::{CertificateRules, KeySet, TokenRules, user_principal};
use quipu_broker::{Enforcement, KeySource, OidcConfig, SecurityConfig, TlsConfig, TlsMode};
use quipu_model::acl::Principal;
use serde::Deserialize;

use crate::{files, units::parse_duration};

/// Some clients authenticate again when 10 seconds are left, so a session must be much longer.
const MIN_SESSION: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize)]
#[command(next_help_heading = "Security options")]
pub(crate) struct SecuritySettings {
    /// A directory with node.crt, node.key, ca.crt and optionally crl.pem. It turns on TLS,
    /// authentication and ACLs. SIGHUP reloads the files at once
    #[arg(long, env = "QUIPU_CERTS_DIR", value_name = "DIR")]
    pub(crate) certs_dir: Option<PathBuf>,
    /// The certificate of the node, instead of node.crt
    #[arg(long, env = "QUIPU_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// The key of the node, instead of node.key
    #[arg(long, env = "QUIPU_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// The CA certificates that verify nodes and clients, instead of ca.crt
    #[arg(long, env = "QUIPU_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// The revocation lists, instead of crl.pem
    #[arg(long, env = "QUIPU_TLS_CRL", value_name = "FILE")]
    tls_crl: Option<PathBuf>,
    /// Listen on the network without certificates. Any host that reaches the node can then read,
    /// change and delete all data
    #[arg(long, env = "QUIPU_INSECURE", value_name = "true|false", num_args = 0..=1)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    insecure: Option<bool>,
    /// With optional, the ports also serve plaintext, for a migration [default: required]
    #[arg(long, env = "QUIPU_TLS", value_name = "MODE")]
    tls: Option<Tls>,
    /// With log, the node serves and logs the requests that it would refuse, for a migration
    /// [default: enforce]
    #[arg(long, env = "QUIPU_AUTHORIZE", value_name = "MODE")]
    authorize: Option<Authorize>,
    /// The users that need no ACLs [default: admin]
    #[arg(long, env = "QUIPU_SUPER_USERS", value_name = "NAME;…")]
    super_users: Option<String>,
    /// The names in the certificates of the nodes [default: all certificates with the URI
    /// quipu:node]
    #[arg(long, env = "QUIPU_NODE_PRINCIPALS", value_name = "NAME;…")]
    node_principals: Option<String>,
    /// The rules that map the subject of a certificate to a user name, like Kafka's
    /// ssl.principal.mapping.rules
    #[arg(long, env = "QUIPU_PRINCIPAL_RULES", value_name = "RULE,…")]
    principal_rules: Option<String>,
    /// The time after which Kafka clients must repeat their SASL authentication, at least 1m
    /// [default: never]
    #[arg(long, env = "QUIPU_MAX_SESSION", value_name = "TIME")]
    max_session: Option<String>,
    /// A file with the first password of the user admin. It applies only to a new cluster
    #[arg(long, env = "QUIPU_ADMIN_PASSWORD_FILE", value_name = "FILE")]
    pub(crate) admin_password_file: Option<PathBuf>,
    /// Accept OpenID Connect tokens with this issuer (iss)
    #[arg(long, env = "QUIPU_OIDC_ISSUER", value_name = "URL")]
    oidc_issuer: Option<String>,
    /// The audience (aud) that tokens must have
    #[arg(long, env = "QUIPU_OIDC_AUDIENCE", value_name = "NAME")]
    oidc_audience: Option<String>,
    /// The JSON Web Key Set of the issuer: an https URL or a file
    #[arg(long, env = "QUIPU_OIDC_KEYS", value_name = "URL|FILE")]
    oidc_keys: Option<String>,
    /// The claim that names the user [default: sub]
    #[arg(long, env = "QUIPU_OIDC_USER_CLAIM", value_name = "CLAIM")]
    oidc_user_claim: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Tls {
    Required,
    Optional,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Authorize {
    Enforce,
    Log,
}

impl SecuritySettings {
    /// Fills in missing settings from `other`.
    pub(super) fn or(self, other: Self) -> Self {
        Self {
            certs_dir: self.certs_dir.or(other.certs_dir),
            tls_cert: self.tls_cert.or(other.tls_cert),
            tls_key: self.tls_key.or(other.tls_key),
            tls_ca: self.tls_ca.or(other.tls_ca),
            tls_crl: self.tls_crl.or(other.tls_crl),
            insecure: self.insecure.or(other.insecure),
            tls: self.tls.or(other.tls),
            authorize: self.authorize.or(other.authorize),
            super_users: self.super_users.or(other.super_users),
            node_principals: self.node_principals.or(other.node_principals),
            principal_rules: self.principal_rules.or(other.principal_rules),
            max_session: self.max_session.or(other.max_session),
            admin_password_file: self.admin_password_file.or(other.admin_password_file),
            oidc_issuer: self.oidc_issuer.or(other.oidc_issuer),
            oidc_audience: self.oidc_audience.or(other.oidc_audience),
            oidc_keys: self.oidc_keys.or(other.oidc_keys),
            oidc_user_claim: self.oidc_user_claim.or(other.oidc_user_claim),
        }
    }

    pub(crate) fn has_certificates(&self) -> bool {
        [&self.certs_dir, &self.tls_cert, &self.tls_key, &self.tls_ca]
            .iter()
            .any(|path| path.is_some())
    }

    pub(crate) fn is_insecure(&self) -> bool {
        self.insecure == Some(true)
    }

    /// Returns `None` if the node has no certificates.
    pub(super) fn config(&self) -> Result<Option<SecurityConfig>> {
        if !self.has_certificates() {
            return self.check_unused().map(|()| None);
        }
        ensure!(
            !self.is_insecure(),
            "the node has both certificates and --insecure: remove one of them, or use --tls optional --authorize log for a migration"
        );
        let mut config = SecurityConfig::new(self.tls_config()?);
        if self.authorize == Some(Authorize::Log) {
            config.enforcement = Enforcement::Log;
        }
        if let Some(names) = &self.super_users {
            config.super_users = parse_users(names).context("--super-users")?;
        }
        if let Some(text) = &self.max_session {
            let session = parse_duration(text)
                .map_err(anyhow::Error::msg)
                .context("--max-session")?;
            ensure!(
                session >= MIN_SESSION,
                "--max-session is {text}: use at least 1m"
            );
            config.max_session = Some(session);
        }
        if let Some(file) = &self.admin_password_file {
            config.admin_password =
                Some(files::read_password(file).context("--admin-password-file")?);
        }
        config.oidc = self.oidc()?;
        Ok(Some(config))
    }

    /// An ignored setting would make an open node look secure.
    fn check_unused(&self) -> Result<()> {
        let settings = [
            ("--tls-crl", self.tls_crl.is_some()),
            ("--tls", self.tls.is_some()),
            ("--authorize", self.authorize.is_some()),
            ("--super-users", self.super_users.is_some()),
            ("--node-principals", self.node_principals.is_some()),
            ("--principal-rules", self.principal_rules.is_some()),
            ("--max-session", self.max_session.is_some()),
            ("--admin-password-file", self.admin_password_file.is_some()),
            ("--oidc-issuer", self.oidc_issuer.is_some()),
            ("--oidc-audience", self.oidc_audience.is_some()),
            ("--oidc-keys", self.oidc_keys.is_some()),
            ("--oidc-user-claim", self.oidc_user_claim.is_some()),
        ];
        match settings.iter().find(|(_, is_set)| *is_set) {
            Some((name, _)) => {
                bail!("{name} needs certificates: add --certs-dir, or remove the setting")
            }
            None => Ok(()),
        }
    }

    fn tls_config(&self) -> Result<TlsConfig> {
        let dir = self.certs_dir.as_deref().map(TlsConfig::from_dir);
        let dir = dir.as_ref();
        let file = |name: &str, path: Option<&PathBuf>| {
            path.cloned().with_context(|| {
                format!("{name} is missing: give --tls-cert, --tls-key and --tls-ca together, or use --certs-dir")
            })
        };
        if let Some(path) = &self.tls_crl {
            // A mistyped path would revoke nothing.
            files::read(path).context("--tls-crl")?;
        }
        let mut rules = CertificateRules::default();
        if let Some(text) = &self.principal_rules {
            rules.principal_rules = text.parse().context("--principal-rules")?;
        }
        if let Some(names) = &self.node_principals {
            rules.node_principals = parse_users(names).context("--node-principals")?;
        }
        Ok(TlsConfig {
            cert: file(
                "--tls-cert",
                self.tls_cert.as_ref().or(dir.map(|dir| &dir.cert)),
            )?,
            key: file(
                "--tls-key",
                self.tls_key.as_ref().or(dir.map(|dir| &dir.key)),
            )?,
            ca: file("--tls-ca", self.tls_ca.as_ref().or(dir.map(|dir| &dir.ca)))?,
            crl: self.tls_crl.clone().or_else(|| dir?.crl.clone()),
            mode: match self.tls {
                Some(Tls::Optional) => TlsMode::Optional,
                Some(Tls::Required) | None => TlsMode::Required,
            },
            rules,
        })
    }

    fn oidc(&self) -> Result<Option<OidcConfig>> {
        let all = [
            &self.oidc_issuer,
            &self.oidc_audience,
            &self.oidc_keys,
            &self.oidc_user_claim,
        ];
        if all.iter().all(|value| value.is_none()) {
            return Ok(None);
        }
        let [Some(issuer), Some(audience), Some(keys), claim] =
            all.map(|value| value.clone().filter(|text| !text.is_empty()))
        else {
            bail!(
                "the settings for tokens are incomplete: give --oidc-issuer, --oidc-audience and --oidc-keys together"
            );
        };
        Ok(Some(OidcConfig {
            rules: TokenRules {
                issuer,
                audience,
                user_claim: claim.unwrap_or_else(|| "sub".to_owned()),
            },
            keys: key_source(keys).context("--oidc-keys")?,
        }))
    }
}

fn key_source(text: String) -> Result<KeySource> {
    if text.starts_with("https://") {
        return Ok(KeySource::Url(text));
    }
    ensure!(
        !text.contains("://"),
        "{text} is not protected against forged keys: use an https URL or a file"
    );
    KeySet::parse(files::read(Path::new(&text))?.as_bytes())?;
    Ok(KeySource::File(text.into()))
}

/// Semicolons separate the names, as in Kafka. Commas do so too, except in a certificate's subject.
fn parse_users(text: &str) -> Result<Vec<Principal>> {
    let names = text.split(';').flat_map(|part| {
        let is_subject = part.contains('=');
        part.split(move |it| it == ',' && !is_subject)
    });
    let parse = |name: &str| {
        ensure!(!name.starts_with("Role:"), "{name} is a role: list users");
        let user = user_principal(name.strip_prefix("User:").unwrap_or(name));
        user.ok()
            .with_context(|| format!("{name:?} is not a valid user name"))
    };
    names.map(str::trim).map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::parse_users;

    #[test]
    fn a_list_of_users_can_contain_subjects() {
        let users = parse_users("ada, User:bob;User:CN=eve,O=Example").unwrap();
        let names: Vec<_> = users.iter().map(|user| user.name()).collect();
        assert_eq!(names, ["ada", "bob", "CN=eve,O=Example"]);
        for wrong in ["", "*", "User:ANONYMOUS", "Role:admins"] {
            assert!(parse_users(wrong).is_err(), "{wrong}");
        }
    }
}

//! The certificates and the password of `quipu dev --secure`.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf, absolute},
    time::Duration,
};

use anyhow::{Result, ensure};
use quipu_auth::{
    ExposeSecret, SecretString,
    authority::{CertificateAuthority, parse_certificates},
};
use quipu_client::{Client, ClientConfig, Credentials, TlsConfig, UserChange};
use quipu_model::shell_word;

use crate::{
    cert::{CA_CERTIFICATE, CaDirectory},
    files::{self, Readers},
    password,
    settings::NodeSettings,
    values::now,
};

const ADMIN: &str = "admin";
const LIFETIME: Duration = Duration::from_secs(365 * 86_400);

/// The credentials of the administrator of a development node.
pub(super) struct SecureDev {
    admin_dir: PathBuf,
    /// `None` if the password comes from `--admin-password-file`.
    password: Option<SecretString>,
}

impl SecureDev {
    /// Creates or renews the files in `DATA_DIR/certs`, and adds them to the settings.
    pub(super) fn prepare(settings: &mut NodeSettings) -> Result<Self> {
        let data_dir = settings.data_dir()?;
        let dir = absolute(data_dir.join("certs"))?;
        // The startup message recommends this value of `QUIPU_CERTS_DIR` for client commands.
        let admin_suffix = Path::new("certs/users").join(ADMIN);
        settings
            .security
            .certs_dir
            .take_if(|given| given.ends_with(admin_suffix));
        ensure!(
            !settings.security.has_certificates(),
            "--secure creates its own certificates: remove --certs-dir and --tls-*, and unset QUIPU_CERTS_DIR and QUIPU_TLS_*"
        );
        let authority = match CaDirectory::exists(&dir) {
            true => CaDirectory::open(&dir)?,
            false => CaDirectory::create(&dir, &CertificateAuthority::generate(now())?)?,
        };
        let (node_dir, admin_dir) = (dir.join("nodes/localhost"), dir.join("users").join(ADMIN));
        let hosts = hosts(settings);
        if !is_current(&node_dir.join("node.crt"), &hosts) {
            authority.issue_node(&hosts, LIFETIME)?;
        }
        if !is_current(&admin_dir.join("client.crt"), &[]) {
            authority.issue_user(ADMIN, LIFETIME)?;
        }
        settings.security.certs_dir = Some(node_dir);
        let mut password = None;
        if settings.security.admin_password_file.is_none() {
            let file = dir.join("admin.password");
            if !file.exists() {
                files::create(&file, password::generate().expose_secret(), Readers::Owner)?;
            }
            password = Some(files::read_password(&file)?);
            settings.security.admin_password_file = Some(file);
        }
        Ok(Self {
            admin_dir,
            password,
        })
    }

    /// Returns the shell command that makes client commands use the administrator's certificate.
    pub(super) fn export(&self) -> String {
        format!(
            "export QUIPU_CERTS_DIR={}",
            shell_word(&self.admin_dir.to_string_lossy())
        )
    }

    /// Returns the names and the paths of the files with the administrator's credentials.
    pub(super) fn fields(&self, settings: &NodeSettings) -> Vec<(String, String)> {
        let password = settings.security.admin_password_file.as_ref();
        let paths = [
            ("certs_dir", Some(&self.admin_dir)),
            ("admin_password_file", password),
        ];
        paths
            .into_iter()
            .filter_map(|(name, path)| Some((name.to_owned(), path?.display().to_string())))
            .collect()
    }

    /// Returns the settings for Kafka clients. They contain the password only if it still works.
    pub(super) async fn kafka_settings(&self, grpc: SocketAddr) -> String {
        let password = match &self.password {
            Some(known) if self.activate(known, grpc).await.is_ok() => known.expose_secret(),
            _ => "YOUR_PASSWORD",
        };
        password::kafka_settings(ADMIN, password, Some(&self.admin_dir.join(CA_CERTIFICATE)))
    }

    /// Checks the password. Stores it first if the data directory was created without `--secure`.
    async fn activate(
        &self,
        password: &SecretString,
        grpc: SocketAddr,
    ) -> quipu_client::Result<()> {
        let address = match grpc.ip().is_unspecified() {
            true => format!("localhost:{}", grpc.port()),
            false => grpc.to_string(),
        };
        let connect = |credentials| {
            Client::connect(ClientConfig {
                tls: Some(TlsConfig::from_dir(&self.admin_dir)),
                credentials,
                ..ClientConfig::new(&address)
            })
        };
        let access = connect(None).await?.access();
        if access
            .list_users()
            .await?
            .iter()
            .all(|user| user.name != ADMIN)
        {
            let change = UserChange {
                create: true,
                password: Some(password.clone()),
                ..UserChange::default()
            };
            return access.alter_user(ADMIN, change).await;
        }
        let client = connect(Some(Credentials::password(ADMIN, password.clone()))).await?;
        client.access().list_users().await.map(drop)
    }
}

/// Returns the names under which clients reach the node. The first one is `localhost`.
fn hosts(settings: &NodeSettings) -> Vec<String> {
    let listening = settings.listeners().map(|(_, address)| address.ip());
    let listening = listening
        .filter(|ip| !ip.is_unspecified())
        .map(|ip| ip.to_string());
    let advertised = settings
        .advertised_grpc
        .iter()
        .chain(&settings.kafka_advertise);
    let advertised = advertised
        .flat_map(|list| list.split(','))
        .filter_map(|entry| entry.trim().rsplit("://").next())
        .filter_map(|address| address.rsplit_once(':'))
        .map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
    let mut hosts = vec!["localhost".to_owned()];
    for host in listening.chain(advertised) {
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    hosts
}

/// Returns whether a certificate covers the hosts and has half of its lifetime left.
fn is_current(path: &Path, hosts: &[String]) -> bool {
    let chain = parse_certificates(&files::read(path).unwrap_or_default()).unwrap_or_default();
    chain.first().is_some_and(|certificate| {
        certificate.not_after > now().plus(LIFETIME / 2)
            && hosts.iter().all(|host| certificate.hosts.contains(host))
    })
}

//! `quipu cert`: a certificate authority in a directory. The commands need no broker.

mod directory;
mod remaining;

use std::{
    collections::HashSet,
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use quipu_auth::authority::{CertificateAuthority, parse_certificates};
use quipu_model::acl::Principal;

pub(crate) use self::directory::{CA_CERTIFICATE, CaDirectory};
use crate::{
    existing::IfNotExists, files, table, terminal::stdout, units::parse_duration, values::now,
};

#[derive(Debug, Args)]
pub(crate) struct CertArgs {
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Debug, Subcommand)]
enum CertCommand {
    /// Create a certificate authority (CA) for ten years, and certificates for the nodes and the
    /// user admin
    #[command(after_help = "\
Examples:
  quipu cert init certs --node broker-1.example.com --node broker-2.example.com,10.0.0.2")]
    Init {
        /// The DNS names and IP addresses of one node. Repeat the option for each node
        #[arg(long = "node", value_name = "HOST,…")]
        nodes: Vec<String>,
        /// Succeed without changes if the directory already has a CA
        #[arg(long, visible_alias = "if-not-exists")]
        if_missing: bool,
        #[command(flatten)]
        issue: Issue,
    },
    /// Create or renew the certificate of a node, in DIR/nodes/HOST
    #[command(after_help = "\
Examples:
  quipu cert node certs broker-4.example.com,10.0.0.4")]
    Node {
        #[command(flatten)]
        issue: Issue,
        /// All DNS names and IP addresses of the node. The loopback addresses are added
        #[arg(value_name = "HOST,…")]
        hosts: String,
        #[command(flatten)]
        existing: IfNotExists,
    },
    /// Create or renew the certificate of a user, in DIR/users/NAME
    #[command(after_help = "\
Examples:
  quipu cert user certs ada --valid-for 90d")]
    User {
        #[command(flatten)]
        issue: Issue,
        /// The name of the user
        name: String,
        #[command(flatten)]
        existing: IfNotExists,
    },
    /// Add a certificate to the revocation list crl.pem
    #[command(after_help = "\
Examples:
  quipu cert revoke certs certs/users/ada/client.crt")]
    Revoke {
        /// The directory of the CA
        dir: PathBuf,
        /// The certificate. After a renewal, the old one is in DIR/replaced
        #[arg(value_name = "CERT_FILE")]
        certificate: PathBuf,
    },
    /// Show the names and the expiry of certificates
    #[command(after_help = "\
Examples:
  quipu cert show certs
  quipu cert show /etc/quipu/certs/node.crt")]
    Show {
        /// A certificate, or a directory with certificates
        path: PathBuf,
    },
}

#[derive(Debug, Args)]
struct Issue {
    /// The directory of the CA
    dir: PathBuf,
    /// The time until the certificate of a node or a user expires
    #[arg(long, value_name = "TIME", default_value = "365d", value_parser = parse_duration)]
    valid_for: Duration,
}

pub(crate) fn run(args: CertArgs) -> Result<()> {
    match args.command {
        CertCommand::Init {
            nodes,
            if_missing,
            issue,
        } => match if_missing && CaDirectory::exists(&issue.dir) {
            true => show(&issue.dir),
            false => init(&issue, &nodes),
        },
        CertCommand::Node {
            issue,
            hosts,
            existing,
        } => {
            let (directory, hosts) = (CaDirectory::open(&issue.dir)?, split(&hosts));
            match directory.find_node(&hosts[0]).filter(|_| existing.keeps) {
                Some(certificate) => show(&certificate),
                None => show(&directory.issue_node(&hosts, issue.valid_for)?),
            }
        }
        CertCommand::User {
            issue,
            name,
            existing,
        } => {
            let directory = CaDirectory::open(&issue.dir)?;
            match directory.find_user(&name).filter(|_| existing.keeps) {
                Some(certificate) => show(&certificate),
                None => show(&directory.issue_user(&name, issue.valid_for)?),
            }
        }
        CertCommand::Revoke { dir, certificate } => revoke(&dir, &certificate),
        CertCommand::Show { path } => show(&path),
    }
}

fn split(hosts: &str) -> Vec<String> {
    hosts
        .split(',')
        .map(|host| host.trim().to_owned())
        .collect()
}

fn init(Issue { dir, valid_for }: &Issue, nodes: &[String]) -> Result<()> {
    let authority = CertificateAuthority::generate(now())?;
    let nodes: Vec<_> = nodes.iter().map(|hosts| split(hosts)).collect();
    // A mistake must not leave a CA behind, because the corrected command would then be refused.
    let mut names = HashSet::new();
    for hosts in &nodes {
        authority.issue_node(hosts, now()..now().plus(*valid_for))?;
        let name = &hosts[0];
        ensure!(
            names.insert(name),
            "two nodes start with the host {name}: put a unique name first"
        );
    }
    let directory = CaDirectory::create(dir, &authority)?;
    for hosts in &nodes {
        directory.issue_node(hosts, *valid_for)?;
    }
    let admin = directory.issue_user(Principal::admin().name(), *valid_for)?;
    show(dir)?;
    writeln!(
        stdout(),
        "\nCopy {} to each node, and pass it to `quipu server` with --certs-dir.\n\
         Administer the cluster with --certs-dir {}.\n\
         Keep {} secret, and do not copy it to the nodes.",
        dir.join("nodes/HOST").display(),
        admin.display(),
        dir.join("ca.key").display(),
    )?;
    Ok(())
}

fn revoke(dir: &Path, certificate: &Path) -> Result<()> {
    let directory = CaDirectory::open(dir)?;
    let list = directory.revoke(certificate)?;
    writeln!(
        stdout(),
        "revoked {}: copy {} to the --certs-dir of each node",
        certificate.display(),
        list.display()
    )?;
    for other in remaining::still_valid(directory.all_certificates()?, certificate, &list)? {
        eprintln!(
            "warning: {} has the same subject and is still valid: revoke it too to end all access",
            other.display()
        );
    }
    Ok(())
}

fn show(path: &Path) -> Result<()> {
    let mut rows = Vec::new();
    for file in directory::certificate_files(path)? {
        let name = || file.display().to_string();
        for certificate in parse_certificates(&files::read(&file)?).with_context(name)? {
            let mut expiry = certificate.not_after.to_rfc3339().unwrap_or_default();
            if certificate.not_after < now() {
                expiry.push_str(" (expired)");
            }
            rows.push([
                name(),
                certificate.subject,
                expiry,
                certificate.hosts.join(","),
            ]);
        }
    }
    Ok(table::write(
        &mut stdout(),
        ["FILE", "SUBJECT", "EXPIRES", "HOSTS"],
        &rows,
    )?)
}

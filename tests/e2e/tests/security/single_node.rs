//! The start of a node, `quipu dev --secure`, and the secrecy of credentials.

use std::{fs, os::unix::fs::MetadataExt};

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use quipu_tests::{Broker, Launch};

use super::site::{ADMIN, Site, eventually, field, files_below, has_line};

#[test]
fn a_node_without_certificates_does_not_listen_on_the_network() -> Result<()> {
    let site = Site::new()?;
    for line in ["server --node-id 1", "dev --http-listen 0.0.0.0:0"] {
        site.refused("--data-dir data", line, "or add --insecure")?;
    }
    assert!(!site.path("data").exists());
    let launch = Launch::dev(&site.path("data")).argument("--sqs-listen=0.0.0.0:0");
    let broker = launch.argument("--insecure").start()?;
    has_line(&broker.log()?, &["WARN", "--insecure"])
}

#[test]
fn a_secure_development_node_prints_working_settings_at_every_start() -> Result<()> {
    let mut site = Site::new()?;
    Launch::dev(&site.path("upgraded")).start()?.terminate()?;
    let mut export = String::new();
    let mut passwords = Vec::new();
    for data in ["new", "new", "upgraded"] {
        let launch = Launch::dev(&site.path(data))
            .argument("--secure")
            .prelude(&export);
        let broker = launch
            .trust(&site.path(data).join("certs/ca.crt"))
            .start()?;
        site.brokers = broker.grpc().to_owned();
        let file = format!("{data}/certs/admin.password");
        assert_eq!(printed(&broker, "sasl.password=")?, site.read(&file)?);
        assert_eq!(site.path(&file).metadata()?.mode() & 0o777, 0o600);
        site.run(
            &format!("--certs-dir {data}/certs --user admin --password-file {file}"),
            "user list",
        )?;
        let certs = printed(&broker, "export QUIPU_CERTS_DIR=")?;
        broker.client_ok(
            &["user", "list", "--certs-dir", certs.trim_matches('\'')],
            b"",
        )?;
        export = format!("export QUIPU_CERTS_DIR={certs}");
        passwords.push(site.read(&file)?);
    }
    assert_eq!(passwords[0], passwords[1]);
    assert_ne!(passwords[0], passwords[2]);
    Ok(())
}

fn printed(broker: &Broker, prefix: &str) -> Result<String> {
    eventually(|| {
        let log = broker.log()?;
        let found = log
            .lines()
            .find_map(|line| line.trim().strip_prefix(prefix));
        found.map(str::to_owned).context(log.clone())
    })
}

#[test]
fn traces_dumps_and_the_history_contain_no_secrets() -> Result<()> {
    let mut site = Site::new()?;
    let first_password = "the-first-password-of-admin";
    fs::write(site.path("first"), first_password)?;
    let broker = Launch::dev(&site.path("data"))
        .argument(&format!(
            "--certs-dir={}",
            site.path("certs/nodes/n1").display()
        ))
        .argument(&format!(
            "--admin-password-file={}",
            site.path("first").display()
        ))
        .argument("--log=trace")
        .trust(&site.path("certs/ca.crt"))
        .start()?;
    site.brokers = broker.grpc().to_owned();
    let ada = site.create_user("ada")?;
    let password = site.read("ada.password")?;
    let (created, mut text) = site.run_logged(ADMIN, "user access-key ada --json --log trace")?;
    text += &site.run_logged(&ada, "topic list --log trace")?.1;
    text += &broker.get("/metrics", Some(("admin", first_password)))?;
    text += &broker.get("/metrics", Some(("eve", &password)))?;
    text += &site.run(ADMIN, "cluster history")?;
    site.refused(ADMIN, "consume __cluster_metadata", "unknown topic")?;
    broker.terminate()?;
    text += &site.read("data.log")?;
    assert!(text.contains("TRACE"));

    let mut dumps = String::new();
    for file in files_below(&site.path("data"))? {
        assert_eq!(file.metadata()?.mode() & 0o077, 0, "{file:?}");
        if let Some(kind @ ("log" | "wal")) = file.extension().and_then(|it| it.to_str()) {
            // The path of a copy does not reveal its partition.
            let name = file.file_stem().unwrap().display();
            fs::copy(&file, site.path(&format!("{name}.{kind}")))?;
            dumps += &site.run("", &format!("log dump --records {name}.{kind}"))?;
        }
    }
    // Each of the three records is in its segment, and in the write-ahead log.
    assert_eq!(dumps.matches("redacted").count(), 6, "{dumps}");
    text += &dumps;

    let (access_key, node_key) = (
        field(&created, "secret_access_key")?,
        site.read("certs/nodes/n1/node.key")?,
    );
    for secret in [
        first_password,
        &password,
        &access_key,
        node_key.lines().nth(2).unwrap(),
    ] {
        for encoded in encodings(secret) {
            assert_eq!(text.lines().find(|line| line.contains(&encoded)), None);
        }
    }
    Ok(())
}

#[test]
fn no_output_contains_the_secret_of_a_push_subscription() -> Result<()> {
    let mut site = Site::new()?;
    let certs = site.path("certs/nodes/n1");
    let broker = Launch::dev(&site.path("data"))
        .argument(&format!("--certs-dir={}", certs.display()))
        .argument("--log=trace")
        .trust(&certs.join("ca.crt"))
        .start()?;
    site.brokers = broker.grpc().to_owned();
    let key = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY";
    fs::write(site.path("secret"), format!("whsec_{key}=\n"))?;
    let mut text = String::new();
    for line in [
        "push create orders --url http://127.0.0.1:1/hook --secret-file secret --log trace",
        "queue create orders --max-attempts 1",
        "produce orders",
        "push list --json",
        "queue describe orders --json",
        "cluster history",
    ] {
        let (output, log) = site.run_logged(ADMIN, line)?;
        text += &(output + &log);
    }
    has_line(&text, &["User:admin", "127.0.0.1:1/(hidden)"])?;
    eventually(|| has_line(&site.run(ADMIN, "dlq list orders --json")?, &["refused"]))?;
    broker.terminate()?;
    text += &site.read("data.log")?;
    for file in files_below(&site.path("data"))? {
        if file
            .extension()
            .is_some_and(|it| it == "log" || it == "wal")
        {
            text += &site.run("", &format!("log dump --records {}", file.display()))?;
        }
    }
    has_line(&text, &["redacted"])?;
    for encoded in encodings(key) {
        assert_eq!(text.lines().find(|line| line.contains(&encoded)), None);
    }
    Ok(())
}

/// Returns a secret as text, as a list of bytes, and as a part of Base64 at each alignment.
fn encodings(secret: &str) -> Vec<String> {
    let bytes = format!("{:?}", secret.as_bytes()).replace(['[', ']'], "");
    let base64 = (0..3).map(|skip| BASE64_STANDARD_NO_PAD.encode(&secret[skip..skip + 18]));
    base64.chain([secret.to_owned(), bytes]).collect()
}

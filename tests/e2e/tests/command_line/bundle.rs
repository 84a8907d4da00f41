//! Tests `quipu debug bundle`.

use std::{fs, os::unix::fs::MetadataExt};

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use quipu_client::{Client, ClientConfig, GroupOffset, Offset, TlsConfig};
use quipu_tests::Cluster;
use serde_json::{Value, json};

use super::shell::Shell;

fn bundle(shell: &Shell, name: &str, options: &str) -> Result<Value> {
    shell.ok(&format!("debug bundle --out {name} {options}"))?;
    Ok(serde_json::from_slice(&fs::read(shell.path(name))?)?)
}

#[test]
fn a_bundle_has_no_secrets_and_no_records() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start_secure()?;
    shell.export("QUIPU_BROKER", broker.grpc());
    shell.export("QUIPU_CERTS_DIR", "secure/certs/users/admin");
    shell.export("QUIPU_USER", "admin");
    shell.export("QUIPU_PASSWORD_FILE", "secure/certs/admin.password");
    shell.export("AWS_SECRET_ACCESS_KEY", "PLANTED-variable");
    let signing_secret = BASE64_STANDARD.encode("a signing secret of 30 letters");
    shell.write("signing", format!("whsec_{signing_secret}"))?;
    shell.write("password", "PLANTED-password")?;
    let url = format!("http://{}/PLANTED-path?key=PLANTED-query", broker.http());
    let header = json!({"key": "h", "value": "PLANTED-header"});
    let record = json!({"key": "PLANTED-key", "value": "PLANTED-value", "headers": [header]});
    shell.ok("topic create orders")?;
    shell.pipe(&record.to_string(), "produce orders --format json")?;
    for line in [
        "user create ada --new-password-file password",
        "queue create jobs --config quipu.share.filter.key=PLANTED --config quipu.label.a=PLANTED",
        "schedule create jobs PLANTED-schedule --name n --cron 0~0~1~1~*",
        &format!("push create orders --group hook --url {url} --secret-file signing"),
    ] {
        shell.ok(line)?;
    }
    let access_key: Value = serde_json::from_str(&shell.ok("user access-key ada --json")?)?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let config = ClientConfig {
            tls: Some(TlsConfig::from_dir(shell.path("secure/certs/users/admin"))),
            ..ClientConfig::new(broker.grpc())
        };
        let offset = GroupOffset {
            metadata: "PLANTED-metadata".to_owned(),
            ..GroupOffset::new("orders", 0, Offset::new(1))
        };
        let admin = Client::connect(config).await?.admin();
        admin.alter_group_offsets("billing", &[offset]).await
    })?;

    let bundle = bundle(&shell, "b.json", "--data-dir secure")?;
    assert_eq!(bundle["missing"], json!({}));
    assert_eq!(bundle["groups"][0]["details"]["offsets"][0]["offset"], 1);
    let text = bundle.to_string();
    for expected in ["created topic orders", "quipu.share.order", "certs/ca.key"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    let key = fs::read_to_string(shell.path("secure/certs/ca.key"))?;
    for secret in [
        "PLANTED",
        &signing_secret,
        access_key["secret_access_key"].as_str().context("no key")?,
        &fs::read_to_string(shell.path("secure/certs/admin.password"))?,
        key.lines().nth(1).context("no key")?,
    ] {
        assert!(!text.contains(secret), "{secret}: {text}");
    }
    assert_eq!(shell.path("b.json").metadata()?.mode() & 0o777, 0o600);
    let with_password = format!(
        "debug bundle --out c.json --broker u:PLANTED@{}",
        broker.grpc()
    );
    shell.refuses(&with_password, "give only HOST:PORT")?;
    assert!(!shell.path("c.json").exists());
    shell.refuses("debug bundle --out b.json", "already exists")
}

#[test]
fn a_bundle_says_that_its_user_may_not_see_everything() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start_secure()?;
    shell.export("QUIPU_BROKER", broker.grpc());
    shell.export("QUIPU_CERTS_DIR", "secure/certs/users/admin");
    shell.ok("cert user secure/certs ada")?;
    shell.ok("topic create secret")?;
    let ada = "--certs-dir secure/certs/users/ada";
    let allow = "[[acl]]\nprincipal='ada'\nallow='all'\ncluster=true\ntopics='*'\n";
    shell.write("f", allow)?;
    shell.ok("apply f")?;
    let found = bundle(&shell, "topics.json", ada)?;
    let hidden = found["missing"]["hidden_resources"].to_string();
    assert!(hidden.contains("Describe on all groups"), "{hidden}");
    assert!(!hidden.contains("all topics"), "{hidden}");

    shell.write("f", format!("{allow}groups='*'"))?;
    shell.ok("apply f")?;
    assert_eq!(bundle(&shell, "all.json", ada)?["missing"], json!({}));

    shell.write("f", "[[acl]]\nprincipal='ada'\ndeny='all'\ntopics='secret'")?;
    shell.ok("apply f")?;
    let printed = shell.ok(&format!("debug bundle --out some.json {ada}"))?;
    for expected in ["which is incomplete", "Describe on all topics"] {
        assert!(printed.contains(expected), "{printed}");
    }
    Ok(())
}

#[test]
fn a_bundle_has_what_the_remaining_nodes_know() -> Result<()> {
    let mut shell = Shell::new()?;
    let mut cluster = Cluster::start(shell.path(""))?;
    let brokers = Vec::from_iter(cluster.addresses().values().cloned());
    shell.export("QUIPU_BROKER", &brokers.join(","));
    shell.ok(&format!("topic create orders --broker {}", brokers[2]))?;
    cluster.take(1)?.kill()?;
    cluster.take(2)?.kill()?;

    let found = bundle(&shell, "minority.json", "--timeout 3")?;
    assert_eq!(found["cluster"]["nodes"].as_array().map(Vec::len), Some(3));
    assert_eq!(
        found["statistics"]["missing_nodes"],
        json!([1, 2]),
        "{found}"
    );
    assert!(found["topics"].to_string().contains("orders"), "{found}");

    cluster.take(3)?.kill()?;
    let found = bundle(&shell, "none.json", "--timeout 1 --data-dir node-1")?;
    assert!(found["missing"]["cluster"].is_string(), "{found}");
    assert!(found["data_dirs"][0]["files"][0].is_string(), "{found}");
    Ok(())
}

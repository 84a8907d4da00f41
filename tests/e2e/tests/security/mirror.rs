//! A mirror of a secure source.

use std::fs;

use anyhow::Result;
use quipu_tests::{Launch, free_address};

use super::site::{ADMIN, Site, eventually};

const CA: &str = "--source-ca certs/ca.crt";
const LOGIN: &str = "--source-user ada --source-password-file ada.password";
const CERTIFICATE: &str =
    "--source-cert certs/users/admin/client.crt --source-key certs/users/admin/client.key";

#[test]
fn a_mirror_logs_in_names_each_refusal_and_keeps_its_secrets() -> Result<()> {
    let mut site = Site::new()?;
    let source = Launch::dev(&site.path("source"))
        .argument(&format!(
            "--certs-dir={}",
            site.path("certs/nodes/n1").display()
        ))
        .trust(&site.path("certs/ca.crt"))
        .start()?;
    let target = Launch::dev(&site.path("target"))
        .argument("--log=trace")
        .start()?;
    site.brokers = source.grpc().to_owned();
    site.create_user("ada")?;
    site.run(ADMIN, "topic create orders --partitions 1")?;
    site.run(ADMIN, "produce orders")?;
    site.run(ADMIN, "acl allow ada --describe --topic orders")?;
    site.run("", "cert init other --node n1")?;
    fs::write(site.path("wrong.password"), "not-the-password")?;

    let there = format!("--broker {}", target.grpc());
    let nobody = format!("mirror create old --source {}", free_address()?);
    site.refused(&there, &nobody, "cannot connect to")?;
    let create = format!("mirror create old --source {} {there}", source.kafka());
    let login = format!("{CA} {LOGIN}");
    for (options, cause) in [
        ("", "--source-tls"),
        ("--source-ca other/ca.crt", "no trusted CA has signed it"),
        ("--source-ca ada.password", "contains no certificate"),
        (CA, "add --source-user"),
        (&*login.replace("ada.", "wrong."), "refuses the login"),
        (login.as_str(), "denies"),
    ] {
        site.refused(options, &create, cause)?;
    }
    site.run(ADMIN, "acl allow ada --describe-configs --topic orders")?;
    site.refused(&login, &create, "denies Read on topic orders")?;
    assert_eq!(site.run(&there, "mirror status --json")?, "[]\n");
    assert_eq!(site.run(&there, "topic list --json")?, "[]\n");

    site.run(ADMIN, "acl allow ada --read --topic orders")?;
    for mechanism in ["plain", "SCRAM-SHA-512"] {
        site.run(
            &format!("{login} --source-mechanism {mechanism} --dry-run"),
            &create,
        )?;
    }
    let (_, mut text) = site.run_logged(&format!("{login} --log trace"), &create)?;
    assert_eq!(site.run(&there, "consume orders --format raw")?, "paid\n");
    // The mirror's user may not read the ACLs of the source.
    site.refused(&there, "mirror promote old --dry-run", "is incomplete")?;
    let resume = format!(
        "mirror resume old --source {} {CA} {CERTIFICATE}",
        source.kafka()
    );
    for line in [
        "mirror status --json",
        "debug bundle --out bundle.json",
        &resume,
        "cluster history",
    ] {
        text += &eventually(|| site.run(&there, line))?;
    }
    site.run(ADMIN, "user delete ada")?;
    site.run(ADMIN, "produce orders")?;
    assert_eq!(
        site.run(&there, "consume orders --format raw --follow --count 2")?,
        "paid\npaid\n"
    );

    text += &(target.log()? + &site.read("bundle.json")?);
    let key = site.read("certs/users/admin/client.key")?;
    for secret in [
        "not-the-password",
        &site.read("ada.password")?,
        key.lines().nth(2).unwrap(),
    ] {
        assert_eq!(text.lines().find(|line| line.contains(secret)), None);
    }
    Ok(())
}

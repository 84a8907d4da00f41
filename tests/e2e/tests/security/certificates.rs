//! Certificates are issued, replaced and revoked.

use std::{fs, os::unix::fs::MetadataExt};

use anyhow::Result;

use super::{
    load::Load,
    site::{ADMIN, NODES, Site, eventually, files_below, has_line},
};

#[test]
fn the_cert_commands_protect_keys_and_stay_in_their_directory() -> Result<()> {
    let site = Site::new()?;
    site.run("", "cert init other")?;
    let (files, key) = (files_below(&site.path(""))?, site.read("certs/ca.key")?);
    for file in &files {
        let is_secret = fs::read_to_string(file)?.contains("PRIVATE KEY");
        assert_eq!(
            file.metadata()?.mode() & 0o777 == 0o600,
            is_secret,
            "{file:?}"
        );
    }
    site.run("", "cert init certs --node n4 --if-missing")?;
    for (line, expected) in [
        ("cert init certs", "already contains a CA"),
        ("cert init new --node n1:9093", "without a port"),
        ("cert user certs ../../ada", "cannot name a directory"),
        ("cert user certs CN=n1,OU=quipu-nodes", "not a valid user"),
        ("cert node certs ..", "not a DNS name"),
        ("cert revoke certs certs/ca.crt", "the CA itself"),
        (
            "cert revoke certs other/users/admin/client.crt",
            "another CA",
        ),
    ] {
        site.refused("", line, expected)?;
    }
    assert_eq!(files_below(&site.path(""))?.len(), files.len());
    assert_eq!(site.read("certs/ca.key")?, key);
    has_line(
        &site.run("", "cert show certs")?,
        &["n2,localhost,127.0.0.1,::1"],
    )
}

#[test]
fn a_revocation_warns_of_other_valid_certificates_of_the_user() -> Result<()> {
    let site = Site::new()?;
    site.run("", "cert user certs admin")?;
    let (_, warning) = site.run_logged("", "cert revoke certs certs/users/admin/client.pem")?;
    has_line(&warning, &["certs/replaced/", "still valid"])?;
    let old = warning.split_whitespace().nth(1).unwrap();
    assert_eq!(
        site.run_logged("", &format!("cert revoke certs {old}"))?.1,
        ""
    );
    Ok(())
}

#[test]
fn certificates_and_the_ca_are_replaced_under_load_without_loss() -> Result<()> {
    let mut site = Site::new()?;
    site.start(&NODES, "")?;
    site.run(ADMIN, "cluster status --wait 2m")?;
    site.run(ADMIN, "topic create orders --partitions 3")?;
    site.create_user("billing")?;
    site.run(ADMIN, "acl allow billing --write --topic orders")?;
    site.run("", "cert init new")?;
    let bundle = site.read("certs/ca.crt")? + &site.read("new/ca.crt")?;
    fs::write(site.path("certs/ca.crt"), bundle)?;
    let load = Load::start(&site, "orders", Some("billing"))?;
    revoked_and_expired_certificates_are_refused(&mut site)?;

    // The nodes trust both CAs.
    let new_admin = "--certs-dir new/users/admin";
    renew_nodes(&mut site)?;
    wait_accepted(&site, &format!("{new_admin} --tls-ca certs/ca.crt"))?;
    load.advance()?;

    // The nodes present certificates of the new CA.
    fs::copy(site.path("new/ca.key"), site.path("certs/ca.key"))?;
    renew_nodes(&mut site)?;
    wait_accepted(&site, new_admin)?;
    load.advance()?;

    // The nodes trust only the new CA.
    fs::copy(site.path("new/ca.crt"), site.path("next.crt"))?;
    fs::rename(site.path("next.crt"), site.path("certs/ca.crt"))?;
    renew_nodes(&mut site)?;
    wait_refused(&site, &format!("{ADMIN} --tls-ca new/ca.crt"), "UnknownCA")?;
    load.advance()?;

    // A restart forces new links, which use the new certificates in both directions.
    site.cluster.take(1)?.terminate()?;
    site.start(&[1], "")?;
    site.run(new_admin, "cluster status --wait 2m")?;
    load.verify(&site, new_admin)
}

fn revoked_and_expired_certificates_are_refused(site: &mut Site) -> Result<()> {
    site.run("", "cert user certs brief --valid-for 1s")?;
    for user in ["ada", "bob"] {
        site.run("", &format!("cert user certs {user}"))?;
        wait_accepted(site, &format!("--certs-dir certs/users/{user}"))?;
        site.run(
            "",
            &format!("cert revoke certs certs/users/{user}/client.crt"),
        )?;
    }
    site.reload()?;
    for (user, expected) in [("bob", "Revoked"), ("ada", "Revoked"), ("brief", "Expired")] {
        wait_refused(site, &format!("--certs-dir certs/users/{user}"), expected)?;
    }
    site.run("", "cert user certs ada")?;
    wait_accepted(site, "--certs-dir certs/users/ada")
}

fn renew_nodes(site: &mut Site) -> Result<()> {
    for node in NODES {
        site.run("", &format!("cert node certs n{node}"))?;
    }
    site.reload()
}

fn wait_accepted(site: &Site, login: &str) -> Result<()> {
    for login in site.on_each_node(login) {
        eventually(|| site.run(&login, "topic list"))?;
    }
    Ok(())
}

fn wait_refused(site: &Site, login: &str, expected: &str) -> Result<()> {
    for login in site.on_each_node(login) {
        eventually(|| site.refused(&login, "topic list", expected))?;
    }
    Ok(())
}

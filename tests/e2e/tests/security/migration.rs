//! A running cluster becomes secure.

use anyhow::Result;

use super::{
    load::Load,
    site::{ADMIN, NODES, Site, has_line},
};

#[test]
fn two_rolling_restarts_secure_a_cluster_without_a_failed_write() -> Result<()> {
    let mut site = Site::new()?;
    site.start(&NODES, "--insecure")?;
    site.run("", "cluster status --wait 2m")?;
    site.run("", "topic create before")?;
    site.run("", "topic create after")?;
    site.refused("", "user create billing", "security is off")?;

    let plaintext = Load::start(&site, "before", None)?;
    site.roll("--tls optional --authorize log", "")?;
    site.refused("", "acl allow * --all --cluster", "not authorized")?;
    let billing = site.create_user("billing")?;
    let encrypted = Load::start(&site, "after", Some("billing"))?;
    plaintext.verify(&site, "")?;
    let logs = site.logs()?;
    has_line(&logs, &["WARN", "--tls is optional"])?;
    has_line(&logs, &["WARN", "--authorize is log"])?;
    has_line(
        &logs,
        &["would_refuse", "User:ANONYMOUS", "Write", "before"],
    )?;
    has_line(&logs, &["would_refuse", "User:billing", "Write", "after"])?;

    site.run(ADMIN, "acl allow billing --write --topic after")?;
    site.roll("", ADMIN)?;
    site.refused("", "topic list", "TLS")?;
    site.refused(&billing, "produce before", "not authorized")?;
    encrypted.verify(&site, ADMIN)
}

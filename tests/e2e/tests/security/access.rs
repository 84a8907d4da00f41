//! Users and ACLs on three nodes. The steps share one cluster, because starting it takes longest.

use std::fs;

use anyhow::Result;
use quipu_tests::HttpRequest;

use super::site::{ADMIN, NODES, Site, eventually, field, has_line};

const FORBIDDEN: &str = "not authorized";
const WRONG_PASSWORD: &str = "authentication failed";

#[test]
fn a_user_has_exactly_its_rights_on_every_node() -> Result<()> {
    let mut site = Site::new()?;
    site.start(&NODES, "--log warn --console full")?;
    site.run("--certs-dir certs/nodes/n1", "cluster status --wait 2m")?;
    let billing = site.create_user("billing")?;
    the_least_rights_suffice(&site, &billing)?;
    figures_say_that_they_lack_hidden_topics(&mut site, &billing)?;
    changes_apply_when_the_command_returns(&site, &billing)?;
    metrics_need_describe_on_the_cluster(&mut site)?;
    decisions_and_changes_are_recorded(&mut site)?;
    the_routes_of_keys_need_the_rights_of_their_calls(&mut site)?;
    the_console_evades_no_denial_for_an_address(&mut site)?;

    for node in NODES {
        site.cluster.take(node)?.kill()?;
    }
    site.start(&NODES, "")?;
    site.run(&billing, "cluster status --wait 2m")?;
    site.run(&billing, "produce orders.eu")?;
    site.refused(&billing, "consume salaries", FORBIDDEN)?;

    a_lost_administrator_is_recovered(&site)?;
    site.run(ADMIN, "user delete billing")?;
    assert_eq!(site.run(ADMIN, "acl list billing --json")?, "[]\n");
    for login in site.on_each_node(&billing) {
        site.refused(&login, "topic list", WRONG_PASSWORD)?;
    }
    Ok(())
}

fn the_least_rights_suffice(site: &Site, billing: &str) -> Result<()> {
    site.run(ADMIN, "topic create orders.eu")?;
    site.run(ADMIN, "topic create salaries")?;
    site.refused(
        "--tls-ca certs/ca.crt",
        "topic list",
        "requires authentication",
    )?;
    site.refused(billing, "produce orders.eu", FORBIDDEN)?;
    site.run(ADMIN, "acl allow billing --write --topic orders.*")?;
    site.run(billing, "produce orders.eu")?;
    site.refused(billing, "consume orders.eu", FORBIDDEN)?;
    site.run(ADMIN, "acl allow billing --read --topic orders.*")?;
    assert_eq!(
        site.run(billing, "consume orders.eu --format raw")?,
        "paid\n"
    );
    site.run(billing, "bench consume --topic orders.eu")?;
    let in_group = "consume orders.eu --group billing --count 1 --format raw";
    site.refused(billing, in_group, FORBIDDEN)?;
    site.run(ADMIN, "acl allow billing --read --group billing")?;
    assert_eq!(site.run(billing, in_group)?, "paid\n");
    site.run(billing, "bench produce --topic orders.eu --records 10")?;
    site.refused(billing, "txn describe billing-7", FORBIDDEN)?;
    site.run(
        ADMIN,
        "acl allow billing --write --transactional-id billing-*",
    )?;
    site.refused(billing, "txn describe billing-7", "is unknown")?;

    assert!(!site.run(billing, "topic list")?.contains("salaries"));
    for line in [
        "topic delete orders.eu",
        "acl allow billing --all --cluster",
        "user list",
        "cluster history",
    ] {
        site.refused(billing, line, FORBIDDEN)?;
    }
    let answer = site.run(ADMIN, "acl check billing --write --topic orders.eu")?;
    has_line(&answer, &["allowed", "prefix \"orders.\""])?;
    site.refused(
        ADMIN,
        "acl check billing --read --topic salaries",
        "refused",
    )?;
    site.refused(
        ADMIN,
        "acl deny billing --read --topic *.eu",
        "only at the end",
    )?;
    site.refused(
        ADMIN,
        "acl remove billing --all --topic orders.*",
        "does not exist",
    )?;
    site.refused(ADMIN, "user create billing", "already")?;
    site.refused(ADMIN, "user password biling", "has no password")
}

fn figures_say_that_they_lack_hidden_topics(site: &mut Site, billing: &str) -> Result<()> {
    site.run(ADMIN, "produce salaries")?;
    site.run(ADMIN, "consume salaries --group billing --count 1")?;
    let described = || site.run(billing, "group describe billing");
    eventually(|| {
        has_line(
            &described()?,
            &["at least", "may not describe all its topics"],
        )
    })?;
    has_line(
        &site.run(billing, "group list --json")?,
        &["has_hidden_topics"],
    )?;
    let password = site.read("billing.password")?;
    let login = Some(("billing", &*password));
    let listed = site.cluster.node(1)?.get("/api/v1/groups", login)?;
    has_line(&listed, &[r#""has_hidden_topics":true"#])?;
    assert!(!listed.contains("salaries"), "{listed}");
    site.refused(billing, "txn list --hanging", "Describe on all topics")
}

fn changes_apply_when_the_command_returns(site: &Site, billing: &str) -> Result<()> {
    let (logins, admins) = (site.on_each_node(billing), site.on_each_node(ADMIN));
    site.run(&admins[0], "acl deny billing --all --topic orders.eu")?;
    for login in logins.iter().rev() {
        site.refused(login, "topic describe orders.eu", FORBIDDEN)?;
    }
    site.run(
        &admins[1],
        "acl remove billing --deny --all --topic orders.eu",
    )?;
    for login in &logins {
        has_line(&site.run(login, "topic list")?, &["orders.eu"])?;
    }
    let changed = site.run(&admins[2], "user password billing --json")?;
    for login in &logins {
        site.refused(login, "topic list", WRONG_PASSWORD)?;
    }
    Ok(fs::write(
        site.path("billing.password"),
        field(&changed, "password")?,
    )?)
}

fn metrics_need_describe_on_the_cluster(site: &mut Site) -> Result<()> {
    let password = site.read("billing.password")?;
    let billing = Some(("billing", &*password));
    for (path, login, status) in [
        ("/healthz", None, "200"),
        ("/metrics", None, "401"),
        ("/metrics", Some(("billing", "wrong")), "401"),
        ("/metrics", billing, "403"),
    ] {
        has_line(
            &site.cluster.node(1)?.get(path, login)?,
            &["HTTP/1.1", status],
        )?;
    }
    site.run(ADMIN, "acl allow Role:monitoring --describe --cluster")?;
    site.run(ADMIN, "user roles billing --add monitoring")?;
    has_line(
        &site.cluster.node(1)?.get("/metrics", billing)?,
        &["quipu_audit_events_total"],
    )
}

fn the_console_evades_no_denial_for_an_address(site: &mut Site) -> Result<()> {
    let password = site.read("billing.password")?;
    for (change, host, status) in [
        ("deny", "192.0.2.7", "200"),
        ("deny", "127.0.0.1", "403"),
        ("remove --deny", "192.0.2.7", "403"),
        ("remove --deny", "127.0.0.1", "200"),
    ] {
        let acl = format!("acl {change} billing --read --topic secrets --host {host}");
        site.run(ADMIN, &acl)?;
        let node = site.cluster.node(1)?;
        let answer = node.get("/api/v1/topics", Some(("billing", &*password)))?;
        has_line(&answer, &["HTTP/1.1", status])?;
    }
    Ok(())
}

fn the_routes_of_keys_need_the_rights_of_their_calls(site: &mut Site) -> Result<()> {
    let password = site.read("billing.password")?;
    let billing = Some(("billing", &*password));
    for (topic, rights, login, [read, appended]) in [
        ("none", "--describe", billing, ["403", "403"]),
        ("read", "--read", billing, ["200", "403"]),
        ("write", "--write", billing, ["403", "403"]),
        ("both", "--read --write", billing, ["200", "200"]),
        ("anonymous", "--read --write", None, ["401", "401"]),
    ] {
        site.run(ADMIN, &format!("topic create {topic}"))?;
        site.run(
            ADMIN,
            &format!("acl allow billing {rights} --topic {topic}"),
        )?;
        let path = format!("/api/v1/topics/{topic}/keys/ada");
        let append = HttpRequest {
            method: "POST",
            path: &path,
            headers: &["If-None-Match: *", "Content-Type: application/json"],
            body: r#"{"value":"opened"}"#,
        };
        for (request, status) in [(HttpRequest::get(&path), read), (append, appended)] {
            let response = site.cluster.node(1)?.send(request, login)?;
            let expected = format!("HTTP/1.1 {status}");
            assert!(response.starts_with(&expected), "{request:?}: {response}");
            assert_eq!(response.contains(FORBIDDEN), status == "403", "{response}");
        }
        let stored = site.run(ADMIN, &format!("key read {topic} ada"))?;
        assert_eq!(stored.contains("opened"), appended == "200", "{topic}");
    }
    Ok(())
}

fn decisions_and_changes_are_recorded(site: &mut Site) -> Result<()> {
    let logs = site.logs()?;
    for [event, principal, detail] in [
        ["authenticated", "User:billing", "a password"],
        ["authentication_failed", "User:billing", "127.0.0.1"],
        ["refused", "User:billing", "orders.eu"],
        ["changed", "User:admin", "salaries"],
    ] {
        has_line(&logs, &["quipu::audit", event, principal, detail])?;
    }
    let history = site.run(ADMIN, "cluster history")?;
    for change in [
        "created topic salaries",
        "stored User:billing",
        "deleted ACL: Deny",
    ] {
        has_line(&history, &["User:admin", change])?;
    }
    Ok(())
}

/// Either the certificate of a node or the key of the CA is enough.
fn a_lost_administrator_is_recovered(site: &Site) -> Result<()> {
    fs::remove_dir_all(site.path("certs/users/admin"))?;
    fs::write(site.path("new"), "a new password\n")?;
    site.run(
        "--certs-dir certs/nodes/n2",
        "user create admin --new-password-file new",
    )?;
    site.run(
        "--certs-dir certs --user admin --password-file new",
        "acl deny * --all --cluster",
    )?;
    site.run("", "cert user certs admin")?;
    has_line(&site.run(ADMIN, "user list")?, &["billing", "monitoring"])
}

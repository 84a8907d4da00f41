//! Each command of Redis, with the rights of `docs/redis.md`.

use std::io::{BufRead, BufReader, Read, Write};

use anyhow::{Result, ensure};

use super::{ADMIN, Front, Row, USER};

const READ: &str = "--read --topic s";
const WRITE: &str = "--write --topic s";
const DELETE: &str = "--delete --topic s";
const DESCRIBE: &str = "--describe --topic s";
const READ_KEY: &str = "--read --topic key:k";
const WRITE_KEY: &str = "--write --topic key:k";

/// Each row leaves the state that the next ones need.
const ROWS: [Row<&str>; 15] = [
    (&["--create --topic s", WRITE], "XADD s * a b"),
    (&[WRITE], "XADD s * a b"),
    (
        &[WRITE, DELETE],
        "XADD s MAXLEN 9 * a b; XADD s MINID 1 * a b",
    ),
    (
        &[DELETE],
        "XTRIM s MAXLEN 9; XDEL s 1-1; EXPIRE s 999; PEXPIRE s 999000; EXPIREAT s 9999999999; \
         PEXPIREAT s 9999999999000; PERSIST s",
    ),
    (
        &[DESCRIBE],
        "XLEN s; XINFO GROUPS s; EXISTS s; TYPE s; TTL s",
    ),
    (
        &[READ],
        "XREAD STREAMS s 0; XRANGE s - +; XREVRANGE s + -; XINFO STREAM s",
    ),
    (
        &[READ, "--read --group s.g"],
        "XGROUP CREATE s g 0; XGROUP SETID s g 0; XGROUP CREATECONSUMER s g c; \
         XREADGROUP GROUP g c STREAMS s >; XREADGROUP GROUP g c STREAMS s 0; XCLAIM s g c 0 1-1; \
         XAUTOCLAIM s g c 0 0; XACK s g 1-1; XGROUP DELCONSUMER s g c",
    ),
    (
        &[DESCRIBE, "--describe --group s.g"],
        "XPENDING s g; XPENDING s g - + 9; XINFO CONSUMERS s g",
    ),
    (&[READ, "--delete --group s.g"], "XGROUP DESTROY s g"),
    (&[DELETE], "DEL s"),
    (
        &[WRITE_KEY],
        "SET k v EX 99; SETEX k 99 v; PSETEX k 99000 v; EXPIRE k 99; PEXPIRE k 99000",
    ),
    (&[WRITE_KEY, READ_KEY], "SET k v EX 99 GET"),
    (&[READ_KEY], "GET k; MGET k k"),
    (
        &["--describe --topic key:k"],
        "EXISTS k; TYPE k; TTL k; PTTL k",
    ),
    (&[WRITE_KEY], "DEL k; UNLINK k"),
];
/// They name no key. `SCAN` and `KEYS` omit the keys that the user may not describe.
const WITHOUT_RIGHTS: &str =
    "SCAN KEYS MULTI EXEC DISCARD AUTH HELLO QUIT PING ECHO SELECT TIME CLIENT COMMAND INFO";

/// Returns the simple parts of a reply. An error keeps its `-`.
fn call(wire: &mut BufReader<impl Read + Write>, command: &str) -> Result<Vec<String>> {
    wire.get_mut()
        .write_all(format!("{command}\r\n").as_bytes())?;
    let (mut parts, mut missing) = (Vec::new(), 1);
    while missing > 0 {
        let mut line = String::new();
        ensure!(wire.read_line(&mut line)? > 0, "the connection has ended");
        match line.trim_end().split_at(1) {
            (_, "-1") => missing -= 1,
            ("*", count) => missing += count.parse::<i64>()? - 1,
            // No string of these tests has a line break.
            ("$", _) => {}
            _ => {
                parts.push(line.trim_end().to_owned());
                missing -= 1;
            }
        }
    }
    Ok(parts)
}

#[test]
fn each_command_needs_exactly_its_rights() -> Result<()> {
    let mut front = Front::start("--redis-listen")?;
    let wire = &mut BufReader::new(front.connect()?);
    assert!(call(wire, "XLEN s")?[0].starts_with("-NOAUTH"));
    assert_eq!(
        call(wire, &format!("AUTH {USER} {}", front.password))?,
        ["+OK"]
    );
    for (rights, commands) in ROWS {
        front.try_rights(rights, |is_allowed| {
            commands.split("; ").try_for_each(|command| {
                let reply = call(wire, command)?;
                let error = reply.first().filter(|it| it.starts_with('-'));
                let is_right =
                    error.map_or(is_allowed, |it| !is_allowed && it.starts_with("-NOPERM"));
                ensure!(is_right, "{command} gets {reply:?}");
                Ok(())
            })
        })?;
    }
    assert_eq!(call(wire, "SET k v EX 99")?, ["+OK"]);
    assert_eq!(call(wire, "KEYS *")?, ["k"]);
    front.grant_only(Vec::new())?;
    assert_eq!(call(wire, "KEYS *")?, [""; 0]);
    assert_eq!(call(wire, "SCAN 0")?, ["0"]);

    let commands = ROWS.iter().flat_map(|it| it.1.split("; "));
    let mut tested: Vec<_> = commands.filter_map(|it| it.split(' ').next()).collect();
    tested.extend(WITHOUT_RIGHTS.split(' '));
    for name in call(wire, "COMMAND LIST")? {
        assert!(tested.contains(&&*name.to_uppercase()), "{name} has no row");
    }
    Ok(())
}

#[test]
fn an_acl_with_the_key_of_a_stream_applies_to_it() -> Result<()> {
    let mut front = Front::start("--redis-listen")?;
    front.grant_only(vec!["--all --topic pay:* --group pay:*"])?;
    let wire = &mut BufReader::new(front.connect()?);
    call(wire, &format!("AUTH {USER} {}", front.password))?;
    assert_eq!(call(wire, "XGROUP CREATE pay:s g 0 MKSTREAM")?, ["+OK"]);
    let acl = |verb: &str, resource: &str| format!("acl {verb} {USER} --read {resource}");
    for names in [
        ["--topic pay:s", "--topic pay_._s"],
        ["--group pay:s.g", "--group pay_._s.g"],
    ] {
        for denied in names {
            assert_eq!(call(wire, "XACK pay:s g 1-1")?, [":0"]);
            front.site.run(ADMIN, &acl("deny", denied))?;
            let refusal = call(wire, "XACK pay:s g 1-1")?.concat();
            assert!(refusal.starts_with("-NOPERM"), "{refusal}");
            assert!(
                refusal.contains("\"pay:s") && refusal.contains("an ACL denies it"),
                "{refusal}"
            );
            for checked in names {
                front
                    .site
                    .refused(ADMIN, &acl("check", checked), "would be refused")?;
            }
            front.site.run(ADMIN, &acl("remove --deny", denied))?;
        }
    }
    Ok(())
}

#[test]
fn a_denial_finds_a_group_with_any_name() -> Result<()> {
    let mut front = Front::start("--redis-listen")?;
    front.grant_only(vec!["--all --topic * --group *"])?;
    let wire = &mut BufReader::new(front.connect()?);
    call(wire, &format!("AUTH {USER} {}", front.password))?;
    let long = "g:".repeat(100);
    for (key, group) in [("pay:s_", "g"), ("pay:s", "__g"), ("pay:s", long.as_str())] {
        assert_eq!(
            call(wire, &format!("XGROUP CREATE {key} {group} 0 MKSTREAM"))?,
            ["+OK"]
        );
        let acl = |verb: &str| format!("acl {verb} {USER} --read --group {key}.{group}");
        front.site.run(ADMIN, &acl("deny"))?;
        let refusal = call(wire, &format!("XACK {key} {group} 1-1"))?.concat();
        assert!(refusal.starts_with("-NOPERM"), "{key} {group}: {refusal}");
        front
            .site
            .refused(ADMIN, &acl("check"), "would be refused")?;
    }
    Ok(())
}

#[test]
fn a_check_knows_the_rules_beside_the_acls_of_a_topic() -> Result<()> {
    let mut front = Front::start("--redis-listen")?;
    front.grant_only(vec!["--read --topic *", "--create --cluster"])?;
    let site = &front.site;
    site.run(ADMIN, &format!("acl deny {USER} --read --topic pay"))?;
    site.run(
        ADMIN,
        &format!("acl check {USER} --create --read --topic new"),
    )?;
    for asked in [
        "--read --topic __consumer_offsets",
        "--read --topic pay.pay.dead",
        "--create --topic exchange:new",
    ] {
        site.refused(
            ADMIN,
            &format!("acl check {USER} {asked}"),
            "would be refused",
        )?;
    }
    Ok(())
}

#[test]
fn an_acl_that_matches_nothing_is_reported() -> Result<()> {
    let mut front = Front::start("--redis-listen")?;
    front.grant_only(vec!["--all --topic * --topic key:* --topic later"])?;
    let warnings = |line: &str| front.site.run_logged(ADMIN, line).map(|it| it.1);
    assert!(!warnings("acl list")?.contains("warning"));
    for (denied, expected) in [
        ("--read --topic pay:*", "matches no topic"),
        ("--write --cluster", "no request needs"),
        ("--read --group a*b", "ordinary character"),
    ] {
        assert!(warnings(&format!("acl deny {USER} {denied}"))?.contains(expected));
        assert!(warnings("acl list")?.contains(expected));
        assert!(
            front
                .site
                .run(ADMIN, "cluster status --wait 60s")?
                .contains(expected)
        );
    }
    let wire = &mut BufReader::new(front.connect()?);
    call(wire, &format!("AUTH {USER} {}", front.password))?;
    call(wire, "XADD pay:s * a b")?;
    assert!(!warnings("acl list")?.contains("matches no topic"));
    Ok(())
}

#[test]
fn a_check_finds_a_stream_whose_key_grants_nothing() -> Result<()> {
    let mut front = Front::start("--redis-listen")?;
    front.grant_only(vec![
        "--write --create --topic *",
        "--read --topic key:s --topic __s",
    ])?;
    let wire = &mut BufReader::new(front.connect()?);
    call(wire, &format!("AUTH {USER} {}", front.password))?;
    for (key, answer) in [
        ("key:s", "refused for a Redis stream"),
        ("__s", "would be refused"),
    ] {
        call(wire, &format!("XADD {key} * a 1"))?;
        assert!(call(wire, &format!("XRANGE {key} - +"))?[0].starts_with("-NOPERM"));
        front.site.refused(
            ADMIN,
            &format!("acl check {USER} --read --topic {key}"),
            answer,
        )?;
    }
    front.site.run(
        ADMIN,
        &format!("acl deny {USER} --write --topic exchange:shop/x"),
    )?;
    let status = front.site.run(ADMIN, "cluster status --wait 60s")?;
    assert!(status.contains("exchange:vh-VHOST.NAME"), "{status}");
    Ok(())
}

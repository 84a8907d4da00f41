//! Tests profiles, and the other ways to select a cluster.

use anyhow::Result;

use super::shell::{ADMIN, Shell};

#[test]
fn flags_beat_variables_which_beat_the_profile() -> Result<()> {
    let shell = Shell::new()?;
    let brokers = [shell.start("a")?, shell.start("b")?];
    let [a, b] = brokers.each_ref().map(|it| it.grpc());
    for (name, address) in [("a", a), ("b", b)] {
        shell.ok(&format!("profile create {name} --broker {address}"))?;
        shell.ok(&format!("topic create in-{name} --profile {name}"))?;
    }
    shell.ok("profile use a")?;
    for (line, expected) in [
        ("topic list".to_owned(), "in-a"),
        ("QUIPU_CERTS_DIR= QUIPU_USER= topic list".to_owned(), "in-a"),
        ("QUIPU_CLIENT_PROFILE=b topic list".to_owned(), "in-b"),
        (
            "QUIPU_CLIENT_PROFILE=a --profile b topic list".to_owned(),
            "in-b",
        ),
        (format!("QUIPU_BROKER={b} topic list"), "in-b"),
        (
            format!("QUIPU_BROKER={b} QUIPU_CLIENT_PROFILE=a topic list"),
            "in-b",
        ),
        (
            format!("QUIPU_BROKER={a} QUIPU_USER=x topic list --profile b"),
            "in-b",
        ),
        (
            format!("QUIPU_BROKER={a} --log off --broker {b} topic list"),
            "in-b",
        ),
        (
            format!("topic --broker={b} --timeout 1m list --json"),
            "in-b",
        ),
        (
            format!("topic list --profile a --broker {b}"),
            "profile a is not used",
        ),
    ] {
        shell.prints(&line, expected)?;
    }
    shell.refuses(&format!("--broker {a} cert show x"), "unexpected argument")?;
    shell.prints("topic delete in-a", &format!("cluster: {a} (profile a)"))?;
    shell.refuses("profile delete a", "profile use")?;
    shell.ok("profile use --none")?;
    shell.ok("profile delete a")?;
    assert!(!shell.ok("profile list")?.contains(a));
    Ok(())
}

#[test]
fn a_wrong_profile_is_an_error_with_its_line() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start("data")?;
    let address = broker.grpc();
    shell.ok(&format!("profile create p --broker {address}"))?;
    shell.ok("profile use p")?;
    let file = ".config/quipu/p.profile";
    shell.write(
        file,
        format!("\u{feff}# Tests\r\n\r\nbroker={address} # one\r\n"),
    )?;
    shell.ok("topic list")?;

    // Each command would succeed if it ignored the profile.
    shell.export("QUIPU_BROKER", address);
    shell.refuses("topic list --profile typo", "profile typo does not exist")?;
    shell.refuses("QUIPU_CLIENT_PROFILE=typo topic list", "does not exist")?;
    shell.refuses("QUIPU_CLIENT_PROFILE= topic list", "is invalid")?;
    shell.refuses("topic list --profile ../quipu/p", "is invalid")?;
    shell.refuses("QUIPU_BROKER= topic list", "no broker address")?;
    shell.refuses("profile use typo", "does not exist")?;
    for (lines, expected) in [
        ("", "broker is missing"),
        (
            "broker = ADDRESS\npassword = secret",
            "line 2: the option is unknown",
        ),
        ("broker = ADDRESS\n\nsecret", "line 3 is not of the form"),
        (
            "broker = ADDRESS\nbroker = ADDRESS",
            "line 2: broker is set twice",
        ),
        ("broker = \"ADDRESS", "line 1: a quote is missing"),
        (
            "broker = ada:secret@ADDRESS",
            "line 1: broker is missing or invalid",
        ),
        ("broker = ADDRESS\ntls-key = k", "--tls-cert and --tls-key"),
    ] {
        shell.write(file, lines.replace("ADDRESS", address))?;
        shell.refuses("topic list", expected)?;
        assert!(!shell.ok("profile list")?.contains("secret"));
    }
    std::fs::remove_file(shell.path(file))?;
    shell.refuses("topic list", "profile p does not exist")
}

#[test]
fn the_credentials_of_a_profile_reach_only_its_addresses() -> Result<()> {
    let shell = Shell::new()?;
    let (secure, plain) = (shell.start_secure()?, shell.start("plain")?);
    let (address, ca) = (secure.grpc(), "--tls-ca secure/certs/ca.crt");
    shell.write("password", "a long password")?;
    shell.ok(&format!("profile create admin --broker {address} {ADMIN}"))?;
    shell.ok("--profile admin user create ada --new-password-file password")?;
    let login = format!("{ca} --user ada --password-file password");
    shell.ok(&format!(
        "QUIPU_TOKEN_FILE=x profile create ada --broker {address} {login}"
    ))?;
    // The same node, which would accept the credentials.
    let other = address.replace("127.0.0.1", "localhost");
    for profile in ["admin", "ada"] {
        shell.ok(&format!("profile use {profile}"))?;
        shell.ok("topic list")?;
        shell.ok(&format!("topic list --broker {address}"))?;
        shell.ok(&format!("topic list --broker {}", plain.grpc()))?;
        for line in [
            format!("topic list --broker {other} {ca}"),
            format!("topic list --broker {address},{other} {ca} --profile {profile}"),
            format!("QUIPU_BROKER={other} topic list {ca}"),
        ] {
            shell.refuses(&line, "requires authentication")?;
        }
    }
    shell.refuses("user list", "not authorized")?;
    shell.ok(&format!("user list {ADMIN}"))?;
    shell.ok("QUIPU_USER=admin QUIPU_PASSWORD_FILE=secure/certs/admin.password user list")?;
    shell.refuses(
        "QUIPU_PASSWORD_FILE=missing topic list",
        "cannot read missing",
    )?;
    shell.refuses(
        &format!("user list --profile admin {login}"),
        "not authorized",
    )
}

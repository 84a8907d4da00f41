//! Tests that secrets, records and verdicts reach only those who should get them.

use std::{
    fs,
    io::{Read, Write, pipe},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    path::Path,
};

use anyhow::{Result, ensure};
use quipu_tests::{Launch, run};

use super::shell::{ADMIN, Shell};

#[test]
fn only_those_who_may_set_a_url_see_its_token() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start_secure()?;
    shell.export("QUIPU_BROKER", broker.grpc());
    let origin = format!("http://{}", broker.http());
    shell.write("password", "a-password-of-the-watcher")?;
    for line in [
        &format!("push create alerts --url {origin}/t0ken?key=t0ken"),
        "user create watcher --new-password-file password",
        "acl allow watcher --describe --cluster",
        "acl allow watcher --describe --topic alerts",
        "acl allow watcher --describe-configs --group alerts",
    ] {
        shell.ok(&format!("{line} {ADMIN}"))?;
    }
    shell.prints(&format!("push list {ADMIN}"), "/t0ken")?;
    let watcher = "--user watcher --password-file password --tls-ca secure/certs/ca.crt";
    for line in ["push list", "cluster history"] {
        let text = shell.ok(&format!("{line} {watcher}"))?;
        let is_hidden = text.contains(&format!("{origin}/(hidden)")) && !text.contains("t0ken");
        ensure!(is_hidden, "{text}");
    }
    Ok(())
}

fn assert_private(directory: &Path) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let mode = path.metadata()?.permissions().mode();
        assert_eq!(mode & 0o077, 0, "{}", path.display());
    }
    Ok(())
}

#[test]
fn an_existing_data_directory_gets_private_files() -> Result<()> {
    let shell = Shell::new()?;
    fs::create_dir(shell.path("data"))?;
    let broker = shell.start("data")?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    assert!(shell.path("data/topics").is_dir());
    assert_private(&shell.path("data"))
}

#[test]
fn a_secret_in_an_argument_is_refused_and_not_repeated() -> Result<()> {
    let shell = Shell::new()?;
    let url = "http://ada:s3cret@127.0.0.1:1";
    for (line, remedy) in [
        (format!("consume t --registry {url}"), "QUIPU_REGISTRY"),
        (format!("export t --out o --registry={url}"), "-file"),
        (format!("schema import --from {url}"), "--from-password"),
        (format!("server --registry {url}"), "QUIPU_REGISTRY"),
        ("server --sqs-access-key a:s3cret".to_owned(), "QUIPU_SQS"),
    ] {
        shell.refuses(&line, remedy)?;
        assert!(shell.refuses(&line, "s3cret").is_err(), "{line}");
    }
    Ok(())
}

#[test]
fn a_terminal_gets_no_control_character_in_json() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start("data")?;
    shell.export("QUIPU_BROKER", broker.grpc());
    shell.ok("topic create t")?;
    shell.pipe("{\"a\u{9b}\":1}\n", "produce t")?;
    shell.ok("consume t --group g\u{9b} --count 1")?;
    for line in ["consume t --format json", "group list --json"] {
        let program = shell.command(line)?;
        let command = format!("'{}' {line}", program.get_program().display());
        let mut script = std::process::Command::new("script");
        script.args(["-qec", &command, "/dev/null"]);
        let shown = run(script.env("QUIPU_BROKER", broker.grpc()), b"")?.stdout;
        let shown = String::from_utf8(shown)?;
        ensure!(
            shown.contains(r"\u009b") && !shown.contains('\u{9b}'),
            "{shown:?}"
        );
        shell.prints(line, "\u{9b}")?;
    }
    Ok(())
}

#[test]
fn the_sqs_port_refuses_web_pages() -> Result<()> {
    let (shell, address) = (Shell::new()?, quipu_tests::free_address()?);
    let _broker = Launch::dev(&shell.path("data"))
        .argument(&format!("--sqs-listen={address}"))
        .start()?;
    for (header, status) in [
        ("Origin: http://shop.example", "403"),
        ("Sec-Fetch-Site: cross-site", "403"),
        ("User-Agent: curl", "200"),
    ] {
        let (mut stream, body) = (TcpStream::connect(address)?, "Action=ListQueues");
        write!(
            stream,
            "POST / HTTP/1.1\r\nHost: localhost\r\n{header}\r\nConnection: close\r\n\
             Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )?;
        let mut answer = [0; 12];
        stream.read_exact(&mut answer)?;
        assert_eq!(str::from_utf8(&answer[9..])?, status, "{header}");
    }
    Ok(())
}

#[test]
fn a_file_whose_lines_are_not_its_records_needs_a_format() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start("data")?;
    shell.export("QUIPU_BROKER", broker.grpc());
    shell.ok("topic create t")?;
    for (name, text, advice) in [
        ("mac.jsonl", "{\"a\":1}\r{\"a\":2}\r", "carriage return"),
        ("indented.json", "{\n  \"a\": 1\n}\n", "jq -c ."),
        ("array.json", "[{\"a\":1},{\"a\":2}]\n", "jq -c '.[]'"),
        ("orders.gz", "packed", "unpack"),
    ] {
        shell.write(name, text)?;
        shell.refuses(&format!("produce t {name}"), advice)?;
    }
    assert_eq!(shell.ok("consume t")?, "");
    shell.prints("produce t indented.json --format text", "3 records")
}

#[test]
fn a_check_whose_output_is_closed_does_not_pass() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start("data")?;
    shell.export("QUIPU_BROKER", broker.grpc());
    for (line, passes) in [
        ("cluster status", false),
        ("mirror status", false),
        ("remote status", false),
        ("cluster history", true),
    ] {
        let closed = pipe()?.1;
        let status = shell.command(line)?.stdout(closed).output()?.status;
        assert_eq!(status.success(), passes, "{line}");
    }
    Ok(())
}

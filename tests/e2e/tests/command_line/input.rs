//! Tests input as people save or type it.

use std::{fs, process::Command};

use anyhow::Result;
use base64::{Engine, prelude::BASE64_STANDARD};
use quipu_tests::{Broker, Launch, quipu, run, scratch};

#[test]
fn file_from_windows_is_stored_like_a_clean_one() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let saved = "\u{feff}{\"value\":\"a\"}\r\n\r\n{\"value\":{\"n\":1}}\r\n\r\n";
    let utf16: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (topic, input) in [("utf8", saved.as_bytes()), ("utf16", &utf16)] {
        broker.client_ok(&["topic", "create", topic], b"")?;
        broker.client_ok(&["produce", topic, "--format", "json"], input)?;
        let stored = broker.client_ok(&["consume", topic, "--format", "raw"], b"")?;
        assert_eq!(stored, "a\n{\"n\":1}\n");
    }
    // Skipped lines count for the line from which to continue.
    let broken = format!("{saved}oops");
    let output = broker.client(&["produce", "utf8", "--format", "json"], broken.as_bytes())?;
    let message = String::from_utf8(output.stderr)?;
    assert!(message.contains("from line 5 on"), "{message}");
    Ok(())
}

#[test]
fn reset_refuses_an_offset_beyond_the_end_and_shows_the_previous_one() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    broker.client_ok(&["produce", "t"], b"a\nb\nc\n")?;
    let reset = |to| ["group", "reset-offsets", "g", "--topic", "t", "--to", to];
    broker.client_ok(&reset("1"), b"")?;
    let output = broker.client(&reset("1798243200000"), b"")?;
    let message = String::from_utf8(output.stderr)?;
    assert!(message.contains("beyond the end"), "{message}");
    let table = broker.client_ok(&reset("3"), b"")?;
    let row: Vec<_> = table.split_whitespace().skip(4).collect();
    assert_eq!(row, ["t", "0", "3", "1"]);
    Ok(())
}

#[test]
fn error_about_a_damaged_key_does_not_quote_it() -> Result<()> {
    let dir = scratch()?;
    let command = |arguments: &str| {
        let mut command = Command::new(quipu());
        run(command.current_dir(&dir).args(arguments.split(' ')), b"")
    };
    assert!(
        command("cert init certs --node localhost")?
            .status
            .success()
    );
    let key = dir.path().join("certs/users/admin/client.key");
    fs::write(&key, fs::read_to_string(&key)?.replace('\n', " "))?;
    let output = command("topic list --certs-dir certs/users/admin --broker 127.0.0.1:1")?;
    assert_eq!(
        String::from_utf8(output.stderr)?,
        "error: cannot read a private key from certs/users/admin/client.key (the file is damaged, \
         or has lost its line breaks): use a readable PEM file\n"
    );
    Ok(())
}

#[test]
fn endless_configuration_file_is_refused() -> Result<()> {
    let mut server = Command::new(quipu());
    let output = run(server.args(["server", "--config", "/dev/zero"]), b"")?;
    let message = String::from_utf8(output.stderr)?;
    assert!(message.contains("larger than 16 MiB"), "{message}");
    Ok(())
}

#[test]
fn rows_of_a_pipe_become_keyed_records() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    let produce = ["produce", "t", "--format=csv", "--key-column=name"];
    let saved = "Orders\r\n\r\nname;sum\r\nada;1,5\r\nbob\r\n";
    let message = String::from_utf8(broker.client(&produce, saved.as_bytes())?.stderr)?;
    assert!(
        message.contains("the header and the rows from line 5 on"),
        "{message}"
    );
    let skipped = "Skipped 2 line(s) above the header, from line 1 on: \"Orders\"";
    assert!(message.contains(skipped), "{message}");
    let stored = broker.client_ok(&["consume", "t"], b"")?;
    assert_eq!(stored, "0\t0\tada\t{\"name\":\"ada\",\"sum\":\"1,5\"}\n");
    Ok(())
}

#[test]
fn pipe_is_stored_up_to_the_record_that_lacks_a_key() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(
        &["topic", "create", "t", "--config=cleanup.policy=compact"],
        b"",
    )?;
    for (options, saved) in [
        (
            ["--format=text", "--key-separator=,"],
            "a,1\nb,2\nnone\nc,3\n",
        ),
        (["--format=csv", "--key-column=k"], "k,v\nd,4\n,5\ne,6\n"),
    ] {
        let produce = ["produce", "t", options[0], options[1]];
        let message = String::from_utf8(broker.client(&produce, saved.as_bytes())?.stderr)?;
        assert!(
            message.contains("line 3: the record has no key"),
            "{message}"
        );
    }
    assert_eq!(broker.client_ok(&["consume", "t"], b"")?.lines().count(), 3);
    Ok(())
}

/// Runs `quipu produce t` with a file as its standard input. Returns both outputs.
fn produce_file(broker: &Broker, saved: &[u8], options: &str) -> Result<(String, String)> {
    let dir = scratch()?;
    let file = dir.path().join("input");
    fs::write(&file, saved)?;
    let output = Command::new(quipu())
        .args(["produce", "t", "--broker", broker.grpc()])
        .args(options.split_whitespace())
        .stdin(fs::File::open(file)?)
        .output()?;
    let errors = String::from_utf8(output.stderr)?;
    assert_eq!(
        output.status.success(),
        !errors.contains("error:"),
        "{errors}"
    );
    Ok((String::from_utf8(output.stdout)?, errors))
}

#[test]
fn file_with_a_fault_is_refused_before_any_record_is_stored() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let settings = [
        "--config=cleanup.policy=compact",
        "--config=max.message.bytes=100000",
    ];
    broker.client_ok(&[&["topic", "create", "t"], &settings[..]].concat(), b"")?;
    let rows = |last: &[u8]| [b"k,v\n", "a,b\n".repeat(20_000).as_bytes(), last].concat();
    let long = format!("a,{}", "x".repeat(100_000));
    let csv = "--format csv --key-column k";
    let json = br#"{"key":"a","value":1} {"key":"a","value":1,"partition":9}"#;
    for (saved, options, cause) in [
        (
            rows(b"a,K\xf6ln"),
            csv,
            "line 20002: the row is not valid UTF-8: give its encoding",
        ),
        (rows(b"a"), csv, "line 20002: the row has 1 cell(s)"),
        (rows(b",b"), csv, "line 20002: the record has no key"),
        (
            rows(long.as_bytes()),
            "--key-separator ,",
            "line 20002: the record needs at least",
        ),
        (
            rows(b"a,\x82"),
            "--key-separator , --encoding sjis",
            "line 20002 is not valid Shift_JIS",
        ),
        (
            json.into(),
            "--format json --keep-partitions",
            "has no partition 9",
        ),
    ] {
        let (_, errors) = produce_file(&broker, &saved, options)?;
        assert!(
            errors.contains("no record was stored") && errors.contains(cause),
            "{errors}"
        );
    }
    assert_eq!(broker.client_ok(&["consume", "t"], b"")?, "");
    Ok(())
}

#[test]
fn dry_run_shows_the_guesses_and_the_records_of_the_real_run() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    broker.client_ok(&["topic", "create", "t"], b"")?;
    let saved = b"; City; sum\r\n0; K\xf6ln; 5 \x80\r\n;;\r\n; City; sum\r\n1; Rom;\"a\r\nb\"\r\n";
    let options = "--format csv --key-column city --encoding windows-1252";
    let guesses = r#"';' is taken for the delimiter.
Line 1 is taken for the header: ["", "City", "sum"]
The column "City" is taken for the key.
The first column has no name, so its values are stored as "index".
The header has spaces around its delimiters, so cells are trimmed.
Skipped 1 line(s) without values, such as line 3.
Skipped 1 repetition(s) of the header, such as line 4.
"#;
    let values = [
        r#"{"index":"0","City":"Köln","sum":"5 €"}"#,
        r#"{"index":"1","City":"Rom","sum":"a\r\nb"}"#,
    ];
    let (preview, errors) = produce_file(&broker, saved, &format!("{options} --dry-run"))?;
    assert_eq!(
        preview,
        format!("Köln\t{}\nRom\t{}\n", values[0], values[1])
    );
    assert_eq!(errors, format!("{guesses}2 records would be stored\n"));
    let (_, errors) = produce_file(&broker, saved, options)?;
    assert_eq!(errors, format!("{guesses}2 records acknowledged\n"));
    let stored = broker.client_ok(&["consume", "t", "--format", "raw"], b"")?;
    assert!(stored.lines().eq(values), "{stored}");
    Ok(())
}

#[test]
fn setting_without_an_effect_says_so() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let output = broker.client(
        &["topic", "create", "t", "--config=segment.jitter.ms=5"],
        b"",
    )?;
    let warning = String::from_utf8(output.stderr)?;
    assert!(
        warning.contains("segment.jitter.ms") && warning.contains("no effect"),
        "{warning}"
    );
    let described = broker.client_ok(&["topic", "describe", "t"], b"")?;
    assert_eq!(described.matches("(no effect)").count(), 1, "{described}");
    Ok(())
}

#[test]
fn tiering_without_a_bucket_says_so() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    for (command, setting, warns) in [
        ("create", "--config=remote.storage.enable=true", true),
        ("alter", "--config=local.retention.ms=1h", true),
        ("alter", "--config=remote.storage.enable=false", false),
    ] {
        let output = broker.client(&["topic", command, "t", setting], b"")?;
        let printed = String::from_utf8(output.stderr)?;
        assert!(output.status.success(), "{printed}");
        assert_eq!(printed.contains("has no bucket"), warns, "{printed}");
    }
    Ok(())
}

#[test]
fn unusable_certificate_is_refused_with_its_cause() -> Result<()> {
    let dir = scratch()?;
    let command = |arguments: &str| {
        let mut command = Command::new(quipu());
        let output = run(command.current_dir(&dir).args(arguments.split(' ')), b"")?;
        anyhow::Ok(String::from_utf8(output.stderr)?)
    };
    command("cert init certs --node localhost")?;
    for (owner, line) in [
        (
            "users/admin/client",
            "topic list --certs-dir certs/users/admin --broker 127.0.0.1:1",
        ),
        (
            "nodes/localhost/node",
            "server --node-id 1 --data-dir data --certs-dir certs/nodes/localhost --grpc-listen 127.0.0.1:0 --http-listen 127.0.0.1:0 --kafka-listen 127.0.0.1:0",
        ),
    ] {
        let [cert, key] = ["crt", "key"].map(|it| dir.path().join(format!("certs/{owner}.{it}")));
        let pem = fs::read_to_string(&cert)?;
        let body = pem.lines().skip(1).take_while(|it| !it.starts_with('-'));
        let der = BASE64_STANDARD.decode(body.collect::<String>())?;
        let mut first_version = der.clone();
        assert_eq!(der[8..13], [0xa0, 3, 2, 1, 2]);
        first_version[12] = 0;
        let first_version = format!(
            "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
            BASE64_STANDARD.encode(first_version)
        );
        let encrypted = fs::read_to_string(&key)?.replace("PRIVATE", "ENCRYPTED PRIVATE");
        for (file, contents, cause) in [
            (&cert, first_version.into_bytes(), "X.509 version 1"),
            (&cert, der, "in DER"),
            (&key, encrypted.into_bytes(), "the key is encrypted"),
        ] {
            let original = fs::read(file)?;
            fs::write(file, contents)?;
            let message = command(line)?;
            assert!(message.contains(cause), "{line}: {message}");
            fs::write(file, original)?;
        }
    }
    Ok(())
}

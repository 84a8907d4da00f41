//! The paths and methods of the HTTP port.

use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use quipu_console::{ConsoleConfig, Mode};
use quipu_tests::{Broker, Launch, compatibility::Snapshot, repository, scratch};

/// Returns all strings that may be paths. A router lists its paths only in its debug output, and
/// the router of the broker is private.
fn candidates(broker: &Broker) -> Result<BTreeSet<String>> {
    let config = ConsoleConfig {
        mode: Mode::Full,
        cluster: broker.grpc().into(),
        hosts: Vec::new(),
        trace_url: None,
        registry: None,
    };
    let console = quipu_console::router(config, "");
    let source = fs::read_to_string(repository().join("crates/broker/src/http.rs"))?;
    let text = format!("{console:?}{source}");
    let strings = text.split('"');
    let paths = strings.filter(|it| it.starts_with('/') && !it.contains(char::is_whitespace));
    Ok(paths.map(without_parameter_names).collect())
}

fn without_parameter_names(path: &str) -> String {
    let segments = path.split('/');
    let segments = segments.map(|it| if it.starts_with('{') { "*" } else { it });
    segments.collect::<Vec<_>>().join("/")
}

/// A route answers an unsupported method with the list of its methods.
fn methods(broker: &Broker, path: &str) -> Result<Vec<String>> {
    let path = path.replace('*', "0");
    let mut stream = TcpStream::connect(broker.http())?;
    let request = format!("TRACE {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let allowed = response.lines().filter_map(|it| it.strip_prefix("allow: "));
    let methods = allowed.flat_map(|list| list.split(','));
    Ok(methods.map(|it| it.trim().to_owned()).collect())
}

/// A node adds the routes of its console after it has become ready.
fn wait_for_console(broker: &Broker) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(60);
    while methods(broker, "/")?.is_empty() {
        ensure!(Instant::now() < deadline, "the path / has no route");
        thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

#[test]
fn routes_only_grow() -> Result<()> {
    let dir = scratch()?;
    let launch = Launch::dev(&dir.path().join("data"));
    let broker = launch.argument("--console=full").start()?;
    wait_for_console(&broker)?;
    let mut lines = BTreeSet::new();
    for path in candidates(&broker)? {
        let methods = methods(&broker, &path)?;
        lines.extend(methods.iter().map(|method| format!("{path} {method}")));
    }
    Snapshot::read("routes.txt")?.check(&lines)
}

//! Tests that each place that names the release names the same one.

use std::{fs, process::Command};

use anyhow::{Context, Result};
use quipu_tests::{Launch, quipu, repository, run, scratch};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// These tests belong to the package of the binary, so its build script runs for them too.
const COMMIT: &str = env!("BUILT_COMMIT");

fn release() -> String {
    match COMMIT {
        "" => VERSION.to_owned(),
        commit => format!("{VERSION} ({commit})"),
    }
}

#[test]
fn only_the_long_option_prints_the_commit() -> Result<()> {
    for (option, expected) in [("-V", VERSION), ("--version", &release())] {
        let printed = run(Command::new(quipu()).arg(option), b"")?.stdout;
        assert_eq!(String::from_utf8(printed)?, format!("quipu {expected}\n"));
    }
    Ok(())
}

#[test]
fn the_log_the_metric_and_the_console_name_the_release() -> Result<()> {
    let dir = scratch()?;
    let launch = Launch::dev(&dir.path().join("data")).argument("--log=info");
    let broker = launch.start()?;
    let metric = format!("quipu_build_info{{version=\"{VERSION}\",commit=\"{COMMIT}\"}} 1\n");
    assert!(broker.get("/metrics", None)?.contains(&metric), "{metric}");

    // The node is ready shortly before it has its console.
    crate::operations::eventually("the release in the console", || {
        let page = broker.get("/topics", None).unwrap();
        page.contains(&format!(">Quipu {}<", release()))
    });
    let nodes = broker.get("/api/v1/nodes", None)?;
    assert!(
        nodes.contains(&format!("\"version\":\"{VERSION}\"")),
        "{nodes}"
    );

    let log = broker.log()?;
    let line = log.lines().find(|it| it.contains("the broker is up"));
    let line = line.with_context(|| log.clone())?;
    assert!(line.contains(VERSION) && line.contains(COMMIT), "{line}");
    Ok(())
}

#[test]
fn the_chart_the_image_and_the_guide_name_the_version_of_the_crates() -> Result<()> {
    let mut missing = Vec::new();
    for (path, pattern) in [
        ("deploy/helm/quipu/Chart.yaml", "\nversion: @\n"),
        ("deploy/helm/quipu/Chart.yaml", "\nappVersion: \"@\"\n"),
        ("deploy/Dockerfile", "image.version=\"@\""),
        ("docs/install.md", "quipu_@_amd64.deb"),
        ("docs/install.md", "quipu-@-linux"),
        ("docs/install.md", "vendor/quipu-client-@\""),
        ("docs/install.md", "vendor/quipu-model-@\""),
        ("docs/install.md", "vendor/quipu-proto-@\""),
    ] {
        let expected = pattern.replace('@', VERSION);
        if !fs::read_to_string(repository().join(path))?.contains(&expected) {
            missing.push(format!("{path} lacks {}", expected.trim()));
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
    Ok(())
}

//! Opens the data directories that single nodes of the releases have written.

use std::{fs, path::Path, thread};

use anyhow::{Context, Result, ensure};
use quipu_client::partition_for_key;
use quipu_tests::{Launch, scratch};

use super::{
    migrations,
    steps::{Checks, Target, verify_files},
};

fn opens_whole(archive: &str) -> Result<()> {
    let dir = scratch()?;
    let checks = Checks::unpack(archive, dir.path())?;
    passes(dir.path(), &checks)?;
    let Some(restored) = &checks.restored else {
        return Ok(());
    };

    // The first node has changed its bucket, so the restore needs another copy.
    let copy = scratch()?;
    Checks::unpack(archive, copy.path())?;
    for data in data_directories(&checks) {
        fs::remove_dir_all(copy.path().join(data))?;
    }
    passes(copy.path(), restored).context("in a restored cluster")
}

fn data_directories(checks: &Checks) -> impl Iterator<Item = &str> {
    let further = checks.options.windows(2).filter(|it| it[0] == "--data-dir");
    further.map(|it| it[1].as_str()).chain(["data"])
}

fn passes(dir: &Path, checks: &Checks) -> Result<()> {
    let launch = || {
        let launch = Launch::dev(&dir.join("data"));
        checks
            .options
            .iter()
            .fold(launch, |all, it| all.argument(it))
    };
    let target = Target::start(dir, vec![launch()])?;
    target.write(&checks.setup)?;
    target.read(&checks.stored).context("after the upgrade")?;
    migrations::has_roles(&target)?;
    target.write(&checks.writes)?;
    target.read(&checks.written).context("after the writes")?;
    target.kill()?;

    let target = Target::start(dir, vec![launch()])?;
    target.read(&checks.written).context("after a crash")?;
    migrations::has_keys(&target)?;
    for node in target.nodes {
        ensure!(node.broker.terminate()?.success(), "the stop failed");
    }
    for data in data_directories(checks) {
        verify_files(&dir.join(data))?;
    }

    // The node creates new certificates. Stored ones would expire.
    let ca = dir.join("data/certs/ca.crt");
    let target = Target::start(dir, vec![launch().argument("--secure").trust(&ca)])?;
    target.read(&checks.secure).context("on a secure node")
}

/// Opens all at once, because their checks wait for timers.
fn nodes_open_whole(prefixes: &[&str]) -> Result<()> {
    let archives = prefixes
        .iter()
        .flat_map(|it| [format!("{it}-stopped"), format!("{it}-killed")]);
    thread::scope(|scope| {
        let open = |archive: String| opens_whole(&archive).context(archive);
        let threads = archives.map(|archive| scope.spawn(move || open(archive)));
        let threads: Vec<_> = threads.collect();
        threads.into_iter().try_for_each(|it| it.join().unwrap())
    })
}

#[test]
fn a_node_of_0_1_opens_whole() -> Result<()> {
    nodes_open_whole(&["40231c5"])
}

#[test]
fn a_node_of_0_2_opens_whole() -> Result<()> {
    nodes_open_whole(&["bbb5521"])
}

#[test]
fn a_node_of_0_3_opens_whole() -> Result<()> {
    nodes_open_whole(&["f3b5dd26", "f3b5dd26-bucket"])
}

#[test]
fn a_node_of_0_4_opens_whole() -> Result<()> {
    nodes_open_whole(&["23414e22", "23414e22-bucket"])
}

#[test]
fn a_node_of_0_5_opens_whole() -> Result<()> {
    nodes_open_whole(&["1c47ca7c", "1c47ca7c-bucket"])
}

#[test]
fn a_node_of_0_6_opens_whole() -> Result<()> {
    nodes_open_whole(&["4bc64fd5", "4bc64fd5-bucket"])
}

/// That release has grown the topic from 2 to 3 partitions, and has kept no earlier number.
#[test]
fn partitions_that_0_6_has_added_fail_the_keys_that_have_moved() -> Result<()> {
    let dir = scratch()?;
    let checks = Checks::unpack("4bc64fd5-stopped", dir.path())?;
    let launch = Launch::dev(&dir.path().join("data"));
    let options = checks.options.iter();
    let target = Target::start(
        dir.path(),
        vec![options.fold(launch, |all, it| all.argument(it))],
    )?;
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        let [before, after] = [2, 3].map(|it| partition_for_key(key.as_bytes(), it));
        let read = target.nodes[0]
            .broker
            .client_ok(&["key", "read", "plain", key], b"");
        let has_moved = read.is_err_and(|it| format!("{it:#}").contains("partitions were added"));
        assert_eq!(has_moved, before != after, "{key}");
    }
    Ok(())
}

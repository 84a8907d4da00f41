//! Opens the data of three nodes that a release has stopped or lost at the same time.

use std::{fs, io::ErrorKind, net::UdpSocket, thread, time::Duration};

use anyhow::{Context, Result};
use quipu_tests::{Cluster, scratch};

use super::{
    migrations,
    steps::{Checks, Step, Target, repeat, verify_files},
};

/// Waits until no other test, also of another process, uses the addresses of an archive.
fn claim(address: &str) -> Result<UdpSocket> {
    loop {
        match UdpSocket::bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                thread::sleep(Duration::from_millis(100));
            }
            bound => return bound.with_context(|| format!("cannot claim {address}")),
        }
    }
}

fn opens_whole(archive: &str) -> Result<()> {
    let dir = scratch()?;
    let dir = dir.path();
    let checks = Checks::unpack(archive, dir)?;
    let _claim = claim(&checks.nodes[0])?;
    let mut cluster = Cluster::prepare_at(dir.to_owned(), checks.nodes.clone());
    let mut start = |nodes: &[u64]| {
        let launches = nodes.iter().map(|node| cluster.launch(*node));
        Target::start(dir, launches.collect::<Result<_>>()?)
    };

    let target = start(&[1, 2, 3])?;
    target.command("cluster status --wait 2m")?;
    target.read(&checks.stored).context("after the upgrade")?;
    migrations::has_roles(&target)?;
    migrations::has_names(&target)?;
    target.write(&checks.writes)?;
    target.read(&checks.written).context("after the writes")?;
    target.kill()?;

    // The third node was behind, and is now needed for each majority.
    let target = start(&[3, 2])?;
    target.read(&checks.written).context("after a crash")?;
    migrations::has_keys(&target)?;
    target.kill()?;
    (1..=3).try_for_each(|node| verify_files(&cluster.data(node)))
}

/// The third node stays registered with the feature level of its release.
fn upgrades_without_the_third_node(archive: &str) -> Result<()> {
    let dir = scratch()?;
    let dir = dir.path();
    let checks = Checks::unpack(archive, dir)?;
    let _claim = claim(&checks.nodes[0])?;
    let mut cluster = Cluster::prepare_at(dir.to_owned(), checks.nodes.clone());
    for node in [1, 2] {
        // With this file, a node would know that its directory is a copy, and wait for all others.
        let identity = cluster.data(node).join("identity");
        if identity.exists() {
            fs::remove_file(identity)?;
        }
    }
    let target = Target::start(dir, vec![cluster.launch(1)?, cluster.launch(2)?])?;
    target.read(&checks.stored)?;
    migrations::has_roles(&target)?;
    migrations::has_names(&target)?;
    migrations::has_keys(&target)?;

    fs::write(dir.join("count.avsc"), r#""long""#)?;
    for command in [
        "cluster config --set producer.id.expiration.ms=86400000",
        "queue create after-the-upgrade",
        "schema register after-the-upgrade count.avsc",
    ] {
        repeat(|| target.command(command).map(drop))?;
    }
    // The value exceeds 1 MiB.
    target.read(&[Step::Redis {
        request: "*4\r\n$8\r\nSETRANGE\r\n$5\r\nlarge\r\n$7\r\n2000000\r\n$1\r\nx\r\n".to_owned(),
        response: ":2000001\r\n".to_owned(),
    }])
}

#[test]
fn a_node_that_never_returns_holds_back_no_feature_of_0_6() -> Result<()> {
    for release in ["40231c5", "bbb5521", "f3b5dd26", "23414e22", "1c47ca7c"] {
        let archive = format!("{release}-cluster-killed");
        upgrades_without_the_third_node(&archive).context(archive)?;
    }
    Ok(())
}

fn clusters_open_whole(release: &str) -> Result<()> {
    for ending in ["stopped", "killed"] {
        let archive = format!("{release}-cluster-{ending}");
        opens_whole(&archive).context(archive)?;
    }
    Ok(())
}

#[test]
fn a_cluster_of_0_1_opens_whole() -> Result<()> {
    clusters_open_whole("40231c5")
}

#[test]
fn a_cluster_of_0_2_opens_whole() -> Result<()> {
    clusters_open_whole("bbb5521")
}

#[test]
fn a_cluster_of_0_3_opens_whole() -> Result<()> {
    clusters_open_whole("f3b5dd26")
}

#[test]
fn a_cluster_of_0_4_opens_whole() -> Result<()> {
    clusters_open_whole("23414e22")
}

#[test]
fn a_cluster_of_0_5_opens_whole() -> Result<()> {
    clusters_open_whole("1c47ca7c")
}

#[test]
fn a_cluster_of_0_6_opens_whole() -> Result<()> {
    clusters_open_whole("4bc64fd5")
}

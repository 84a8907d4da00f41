//! Fills a real file system. Mounting it needs privileges, so `cargo test` runs this test only on
//! request: see `run` in this directory.
#![allow(clippy::disallowed_methods, reason = "the test fills a real disk")]

#[path = "../e2e/tests/limits/records.rs"]
mod records;

use std::{fs, path::Path, process::Command};

use anyhow::{Result, ensure};
use quipu_tests::{Launch, scratch};

use records::{append, append_until_refused, check, create_topic, end, log, no_panic};

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_rejects_appends_and_recovers() -> Result<()> {
    let dir = scratch()?;
    let mount = SmallDisk::mount(&dir.path().join("disk"))?;
    let ballast = mount.path.join("ballast");
    fs::write(&ballast, vec![1; 200 << 20])?;
    let launch = || {
        Launch::dev(&mount.path.join("data"))
            .log(&dir.path().join("log"))
            .full_size()
    };
    let broker = launch().start()?;
    create_topic(&broker).await?;
    let mut client = log(&broker).await?;
    let (acknowledged, refusal) = append_until_refused(&mut client, 2000).await?;
    assert!(refusal.message().contains("room"), "{refusal}");
    check(&mut client, acknowledged).await?;
    no_panic(&broker)?;
    broker.kill()?;

    let broker = launch().start()?;
    let mut client = log(&broker).await?;
    assert!(end(&mut client).await? >= acknowledged);
    check(&mut client, acknowledged).await?;
    fs::remove_file(&ballast)?;
    let next = append(&mut client, acknowledged).await?;
    assert!(next >= acknowledged);
    no_panic(&broker)
}

/// An in-memory file system of 768 MB. Dropping it unmounts it.
struct SmallDisk {
    path: std::path::PathBuf,
}

impl SmallDisk {
    fn mount(path: &Path) -> Result<Self> {
        fs::create_dir(path)?;
        let output = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=768m", "tmpfs"])
            .arg(path)
            .output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "no small disk: {error}");
        let path = path.to_owned();
        Ok(Self { path })
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because a killed broker may still use the file system.
        let _ = Command::new("umount").arg("-l").arg(&self.path).status();
    }
}

//! Tests that `quipu-testing-light` keeps the same promises with a binary.

use std::{env, fs, net::TcpStream, process::Command, time::Duration};

use anyhow::Result;
use quipu_testing_light::TestCluster;
use quipu_tests::quipu;
use tokio::time::{sleep, timeout};

use super::cluster::{kill_each_node, kill_the_only_node};

#[tokio::test]
async fn records_survive_the_death_of_each_process() -> Result<()> {
    let start = tokio::spawn(TestCluster::start_with_binary(3, quipu()));
    kill_each_node(start.await??).await
}

#[tokio::test]
async fn killed_process_refuses_connections_and_returns_with_its_data() -> Result<()> {
    kill_the_only_node(TestCluster::start_with_binary(1, quipu()).await?).await
}

#[tokio::test]
async fn failed_start_names_its_cause() {
    for (binary, causes) in [
        ("/missing/quipu", ["/missing/quipu", "the variable QUIPU"]),
        // The shell complains that it finds no script with the name of the command.
        ("/bin/sh", ["node 1 has ended", "server"]),
    ] {
        let started = TestCluster::start_with_binary(1, binary).await;
        let error = started.unwrap_err().to_string();
        assert!(causes.iter().all(|it| error.contains(it)), "{error}");
    }
}

/// This test runs itself as the user's test, with a variable that must not reach the node.
#[tokio::test]
async fn node_ignores_the_users_settings_and_ends_with_the_test() -> Result<()> {
    const NAME: &str = "testing::installed::node_ignores_the_users_settings_and_ends_with_the_test";
    if let Some(file) = env::var_os("ADDRESS_FILE") {
        drop(TestCluster::start(1).await?);
        assert_eq!(env::temp_dir().read_dir()?.count(), 0);
        let cluster = Box::leak(Box::new(TestCluster::start(1).await?));
        return Ok(fs::write(file, cluster.brokers())?);
    }
    let temporary = tempfile::tempdir()?;
    let file = temporary.path().join("address");
    let output = Command::new(env::current_exe()?)
        .args(["--exact", NAME])
        .env("ADDRESS_FILE", &file)
        .env("TMPDIR", temporary.path())
        .env("QUIPU", quipu())
        .env("QUIPU_CONFIG", "/missing/quipu.toml")
        .output()?;
    assert!(output.status.success(), "{output:?}");
    let address = fs::read_to_string(file)?;
    let ended = async {
        while TcpStream::connect(&address).is_ok() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    Ok(timeout(Duration::from_secs(60), ended).await?)
}

//! Runs the programs of the release, most of them with the tests that it had for them.
#![allow(warnings, reason = "the programs cannot change")]

use std::{
    fs::{self, File},
    io::ErrorKind,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use quipu_testing_light::GuardedChild;
use quipu_tests::{Broker, Launch, run, scratch};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// Declares modules without showing them to rustfmt, which also runs while their files are missing.
macro_rules! modules {
    ($($name:ident = $path:literal,)*) => {
        $(#[path = $path] mod $name;)*
    };
}

modules! {
    architectures = "target/crates/tools/architectures/tests/architectures/main.rs",
    client_guide = "target/tests/e2e/tests/testing/guide/shop.rs",
    offsets_in_database = "target/tests/e2e/tests/offsets_in_database.rs",
    outbox = "target/tests/outbox/src/outbox.rs",
    patterns = "target/tests/e2e/tests/patterns/mod.rs",
    readme = "target/tests/e2e/tests/readme.rs",
    system = "target/crates/tools/architectures/tests/architectures/system.rs",
    test_cluster_guide = "target/docs/test-cluster-1.rs",
}

const PATIENCE: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a link with which the binary of all programs runs one, such as `examples/orders`.
fn program(name: &str) -> Result<PathBuf> {
    let link = Path::new(env!("CARGO_TARGET_TMPDIR"))
        .join("guides")
        .join(name);
    fs::create_dir_all(link.parent().unwrap())?;
    match symlink(env!("CARGO_BIN_EXE_quipu-guides"), &link) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error.into()),
        _ => Ok(link),
    }
}

/// A broker with the topics `orders` and `invoices`.
struct Shop {
    broker: Broker,
    directory: TempDir,
}

impl Shop {
    fn open() -> Result<Self> {
        let directory = scratch()?;
        let broker = Launch::dev(&directory.path().join("data")).start()?;
        for topic in ["orders", "invoices"] {
            broker.client_ok(&["topic", "create", topic, "--partitions", "3"], b"")?;
        }
        Ok(Self { broker, directory })
    }

    fn with_order() -> Result<Self> {
        let shop = Self::open()?;
        shop.broker
            .client_ok(&["produce", "orders"], b"2 apples\n")?;
        Ok(shop)
    }

    fn command(&self, name: &str) -> Result<Command> {
        let mut command = Command::new(program(name)?);
        command.env("QUIPU_BROKER", self.broker.grpc());
        Ok(command)
    }

    /// Runs a program that ends by itself, and returns its output.
    fn output(&self, name: &str, arguments: &[&str]) -> Result<String> {
        let output = run(self.command(name)?.args(arguments), b"")?;
        ensure!(output.status.success(), "{name}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Runs a program until its output passes the check. It must then end cleanly on Ctrl-C.
    fn serve_until(&self, name: &str, is_done: impl Fn(&str) -> Result<bool>) -> Result<()> {
        let log = self.directory.path().join(name);
        let mut child = GuardedChild::spawn(self.command(name)?.stdout(File::create(&log)?))?;
        let deadline = Instant::now() + PATIENCE;
        while !is_done(&fs::read_to_string(&log)?)? {
            ensure!(child.try_wait()?.is_none(), "{name} has ended");
            ensure!(Instant::now() < deadline, "{name} has not done its work");
            thread::sleep(POLL_INTERVAL);
        }
        kill_process(Pid::from_raw(child.id() as i32).unwrap(), Signal::INT)?;
        ensure!(child.wait()?.success(), "{name} has failed");
        Ok(())
    }

    fn values(&self, arguments: &[&str]) -> Result<String> {
        let command = [&["consume", "--format", "raw"], arguments].concat();
        self.broker.client_ok(&command, b"")
    }

    fn expect_all_billed(&self) -> Result<()> {
        let unbilled = self.values(&["orders", "--group", "billing"])?;
        ensure!(
            unbilled.is_empty(),
            "the group has not committed {unbilled}"
        );
        Ok(())
    }
}

#[test]
fn the_first_program_bills_its_order() -> Result<()> {
    let shop = Shop::open()?;
    assert_eq!(shop.output("first", &[])?, "billed order 0: 2 apples\n");
    shop.expect_all_billed()
}

#[test]
fn the_consumer_reads_what_the_producer_has_sent() -> Result<()> {
    let shop = Shop::open()?;
    shop.output("produce", &[])?;
    assert_eq!(shop.output("consume", &[])?.lines().count(), 1001);
    Ok(())
}

#[test]
fn members_of_groups_commit_what_they_have_printed() -> Result<()> {
    for name in ["group", "concurrent"] {
        let shop = Shop::with_order()?;
        shop.serve_until(name, |output| Ok(output.contains("2 apples")))?;
        shop.expect_all_billed()?;
    }
    Ok(())
}

#[test]
fn the_worker_ships_an_order() -> Result<()> {
    Shop::with_order()?.serve_until("worker", |output| Ok(output == "shipped: 2 apples\n"))
}

#[test]
fn transforms_write_one_invoice() -> Result<()> {
    for name in ["transform", "transactions_guide"] {
        let shop = Shop::with_order()?;
        shop.serve_until(name, |_| Ok(!shop.values(&["invoices"])?.is_empty()))?;
        assert_eq!(shop.values(&["invoices"])?, "invoice for 2 apples\n");
    }
    Ok(())
}

#[test]
fn the_tutorial_bills_each_order() -> Result<()> {
    let shop = Shop::open()?;
    let orders = shop.output("tutorial_orders", &["1", "6"])?;
    assert_eq!(orders.lines().count(), 6);
    let has_all = |bills: &str| Ok(orders.lines().all(|it| bills.contains(it)));
    shop.serve_until("tutorial_billing", has_all)?;
    shop.expect_all_billed()
}

//! Runs the real `quipu` binary for the end-to-end tests.
#![allow(
    clippy::disallowed_methods,
    reason = "the tests examine real processes from outside"
)]

mod broker;
mod cluster;
pub mod compatibility;
mod http;
mod ports;
mod slots;
mod tls;

pub use broker::{Broker, Launch};
pub use cluster::Cluster;
pub use http::HttpRequest;
pub use ports::free_address;
pub use quipu_testing_light::GuardedChild;
pub use tls::encrypt;

use std::{
    env,
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::{OnceLock, mpsc},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};

/// The maximum time of a command. It is far more than needed, even on a busy machine.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(5);

/// Returns the root directory of the repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the path of the `quipu` binary: the value of `QUIPU`, or the binary of the same build as
/// this program.
///
/// # Panics
/// Panics if the binary has not been built.
pub fn quipu() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| match env::var_os("QUIPU") {
        Some(path) => path.into(),
        None => built("quipu").expect("the tests need the binary"),
    })
}

/// Returns the path of a program of the same build as this program, for example `quipu` or
/// `examples/orders`.
///
/// # Errors
/// Returns an error if the program has not been built.
pub fn built(program: &str) -> Result<PathBuf> {
    let mut directory = env::current_exe()?;
    directory.pop();
    // Cargo puts tests one level below the binaries.
    if directory.ends_with("deps") {
        directory.pop();
    }
    let path = directory.join(program);
    ensure!(
        path.is_file(),
        "{} does not exist: build it with `cargo test --workspace --no-run`, with the profile \
         of this program",
        path.display()
    );
    Ok(path)
}

/// Runs a command with `input` as its standard input and waits until it exits.
///
/// # Errors
/// Returns an error if the command can't be started, or if it hangs. The exit status is part of the
/// output.
pub fn run(command: &mut Command, input: &[u8]) -> Result<Output> {
    run_within(command, input, COMMAND_TIMEOUT)
}

/// Like [`run`], but kills the command after `limit`.
///
/// # Errors
/// Returns an error if the command can't be started, or if it was killed.
pub fn run_within(command: &mut Command, input: &[u8], limit: Duration) -> Result<Output> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut stdin = child.stdin.take().context("its input is not piped")?;
    let input = input.to_vec();
    // A write error means that the process has exited without reading all of its input. The test
    // decides whether this is correct.
    thread::spawn(move || drop(stdin.write_all(&input)));
    let (id, (sender, ended)) = (child.id().to_string(), mpsc::channel());
    thread::spawn(move || drop(sender.send(child.wait_with_output())));
    if let Ok(output) = ended.recv_timeout(limit) {
        return Ok(output?);
    }
    Command::new("kill").args(["-s", "KILL", &id]).status()?;
    // Children of the command can keep its output open.
    let killed = ended.recv_timeout(Duration::from_secs(10)).ok();
    let errors = killed.and_then(Result::ok).map(|it| it.stderr);
    bail!(
        "{command:?} did not end within {limit:?}: {}",
        String::from_utf8_lossy(&errors.unwrap_or_default())
    )
}

/// Creates a temporary directory on the disk of the build, because `/tmp` may be in memory.
///
/// # Errors
/// Returns an error if the directory can't be created.
pub fn scratch() -> Result<tempfile::TempDir> {
    let base = quipu()
        .parent()
        .context("the path of the binary has no directory")?;
    Ok(tempfile::tempdir_in(base)?)
}

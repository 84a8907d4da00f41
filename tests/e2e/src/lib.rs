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
pub use ports::free_address;
pub use tls::encrypt;

use std::{
    env,
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::OnceLock,
};

use anyhow::{Context, Result, ensure};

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
/// Returns an error if the command can't be started. The exit status is part of the output.
pub fn run(command: &mut Command, input: &[u8]) -> Result<Output> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut stdin = child.stdin.take().context("its input is not piped")?;
    let input = input.to_vec();
    // A write error means that the process has exited without reading all of its input. The test
    // decides whether this is correct.
    let writer = std::thread::spawn(move || drop(stdin.write_all(&input)));
    let output = child.wait_with_output()?;
    writer.join().expect("the writer does not panic");
    Ok(output)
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

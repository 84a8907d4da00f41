//! Passes a command to `quipu-export`. Arrow, Parquet and S3 are in that separate program, so that
//! they add neither size nor build time to the broker.

use std::{env, io::ErrorKind, os::unix::process::CommandExt, process::Command};

use anyhow::{Error, anyhow};
use quipu_options::AnyOrder;

use crate::Cli;

const PROGRAM: &str = "quipu-export";

/// Replaces this process with the exporter, which gets the same arguments. The exporter beside this
/// program has priority over one on the `PATH`. Returns only if the exporter cannot be started.
pub(crate) fn execute() -> Error {
    let beside = env::current_exe().map(|path| path.with_file_name(PROGRAM));
    let program = beside.ok().filter(|path| path.exists());
    let error = Command::new(program.unwrap_or_else(|| PROGRAM.into()))
        .args(AnyOrder::<Cli>::arguments().iter().skip(1))
        .exec();
    match error.kind() {
        ErrorKind::NotFound => anyhow!(
            "this command needs the program {PROGRAM}, beside quipu or on the PATH: build it with `cargo build --release -p {PROGRAM}`"
        ),
        _ => anyhow!("cannot start {PROGRAM}: {error}"),
    }
}

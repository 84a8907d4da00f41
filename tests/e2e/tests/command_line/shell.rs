//! A user's working directory and home, in which the tests type commands.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Output},
};

use anyhow::{Result, ensure};
use quipu_tests::{Broker, Launch, quipu, run, scratch};
use tempfile::TempDir;

/// The options for the administrator of [`Shell::start_secure`].
pub(super) const ADMIN: &str = "--certs-dir secure/certs/users/admin";

pub(super) struct Shell {
    directory: TempDir,
    /// Variables for all commands, as `NAME=VALUE`.
    exported: Vec<String>,
}

impl Shell {
    pub(super) fn new() -> Result<Self> {
        Ok(Self {
            directory: scratch()?,
            exported: Vec::new(),
        })
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(super) fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> Result<()> {
        Ok(fs::write(self.path(name), contents)?)
    }

    pub(super) fn start(&self, name: &str) -> Result<Broker> {
        Launch::dev(&self.path(name)).start()
    }

    pub(super) fn start_secure(&self) -> Result<Broker> {
        let launch = Launch::dev(&self.path("secure")).argument("--secure");
        launch.trust(&self.path("secure/certs/ca.crt")).start()
    }

    pub(super) fn export(&mut self, name: &str, value: &str) {
        self.exported.push(format!("{name}={value}"));
    }

    /// Leading words of the form `NAME=VALUE` are variables, and `~` is a space within a word.
    pub(super) fn command(&self, line: &str) -> Result<Command> {
        let mut command = Command::new(fs::canonicalize(quipu())?);
        let home = fs::canonicalize(&self.directory)?;
        command.env_clear().env("HOME", &home).current_dir(home);
        let words: Vec<_> = line.split_whitespace().collect();
        let variables = words.iter().take_while(|it| it.starts_with("QUIPU_"));
        let (variables, arguments) = words.split_at(variables.count());
        let exported = self.exported.iter().map(String::as_str);
        let variables = exported.chain(variables.iter().copied());
        command.envs(variables.filter_map(|it| it.split_once('=')));
        command.args(arguments.iter().map(|word| word.replace('~', " ")));
        Ok(command)
    }

    /// Returns standard output, followed by standard error.
    pub(super) fn pipe(&self, input: &str, line: &str) -> Result<String> {
        let output = run(&mut self.command(line)?, input.as_bytes())?;
        ensure!(output.status.success(), "{line}: {}", text(&output));
        Ok(text(&output))
    }

    pub(super) fn ok(&self, line: &str) -> Result<String> {
        self.pipe("", line)
    }

    /// Checks that a command succeeds, and prints `expected`.
    pub(super) fn prints(&self, line: &str, expected: &str) -> Result<()> {
        let output = self.ok(line)?;
        ensure!(output.contains(expected), "{line}: {output}");
        Ok(())
    }

    /// Checks that a command fails, and prints `expected`.
    pub(super) fn refuses(&self, line: &str, expected: &str) -> Result<()> {
        let output = run(&mut self.command(line)?, b"")?;
        let is_refused = !output.status.success() && text(&output).contains(expected);
        ensure!(is_refused, "{line}: {}", text(&output));
        Ok(())
    }
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

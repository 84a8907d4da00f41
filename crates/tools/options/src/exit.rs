//! The messages and the exit status with which a program ends.

use std::{io, process::ExitCode};

use anyhow::{Result, anyhow};
use clap::{Parser, error::ErrorKind};

/// The status after an append that another record of its key has prevented. Many programs end with
/// 2 after a wrong option.
const CONFLICT: u8 = 3;

/// Parses the command line, runs the program, and reports an error of either step.
pub fn run<Args: Parser>(program: impl FnOnce(Args) -> Result<()>) -> ExitCode {
    let args = match Args::try_parse() {
        Ok(args) => args,
        Err(error) => return usage(&error),
    };
    match program(args) {
        Ok(()) => ExitCode::SUCCESS,
        // The reader of standard output, such as `head`, has closed the pipe.
        Err(error) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            report(&error);
            let cause = error.downcast_ref::<quipu_client::Error>();
            match cause.and_then(quipu_client::Error::conflict) {
                Some(_) => ExitCode::from(CONFLICT),
                None => ExitCode::FAILURE,
            }
        }
    }
}

/// Makes a closed output a failure. It is for checks and changes, whose status 0 is a promise.
pub fn require_end(result: Result<()>) -> Result<()> {
    result.map_err(|error| match is_broken_pipe(&error) {
        true => anyhow!("the output was closed before the command had ended: read all of it"),
        false => error,
    })
}

/// Prints an error as the last line of the process.
pub fn report(error: &anyhow::Error) {
    let stderr = io::stderr().lock();
    eprintln!("error: {}", one_line(&format!("{error:#}")));
    // Tasks can still log until the process exits. Keeping the lock makes the error the last line.
    std::mem::forget(stderr);
}

/// Prints help to standard output, and an error as one line to standard error.
fn usage(error: &clap::Error) -> ExitCode {
    if matches!(
        error.kind(),
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion
    ) {
        // Standard output may be closed.
        let _ = error.print();
        return ExitCode::SUCCESS;
    }
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        let _ = error.print();
        return ExitCode::FAILURE;
    }
    let text = error.to_string();
    let message = text.split("\n\nUsage:").next().unwrap_or(&text);
    let message = message.split("\n\nFor more information").next();
    eprintln!("{}; see --help", one_line(message.unwrap_or_default()));
    ExitCode::FAILURE
}

fn one_line(text: &str) -> String {
    let mut line = String::new();
    // A name in the message can come from another user, and must not control the terminal.
    for c in text
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .chars()
    {
        match c.is_control() {
            true => line.extend(c.escape_default()),
            false => line.push(c),
        }
    }
    line
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::BrokenPipe)
}

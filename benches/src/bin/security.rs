//! Measures the cost of TLS, authentication and authorization. See `benches/README.md`.

use std::{env, path::PathBuf};

use anyhow::{Context, Result};
use clap::Parser;
use quipu_benches::{report::Report, scenarios::Settings, security};
use rustix::process::{Resource, getrlimit, setrlimit};

/// Measures a secure broker and, in the same run, an insecure one. Prints a Markdown table.
#[derive(Parser)]
struct Arguments {
    /// Run only this scenario; repeatable.
    #[arg(long, value_name = "NAME", value_parser = security::NAMES)]
    only: Vec<String>,
    /// Run one round with a twentieth of the load, as a smoke test.
    #[arg(long)]
    quick: bool,
    /// The `quipu` binary. Default: the one in the directory of this program.
    #[arg(long, value_name = "FILE")]
    quipu: Option<PathBuf>,
    /// The directory for data, on a disk and not in memory. Default: the directory of this program.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    let program = env::current_exe()?;
    let settings = Settings {
        quipu: arguments
            .quipu
            .unwrap_or_else(|| program.with_file_name("quipu")),
        data: arguments.data.unwrap_or_else(|| program.with_file_name("")),
        rounds: if arguments.quick { 1 } else { 5 },
        divisor: if arguments.quick { 20 } else { 1 },
        sustained_gb: 0,
    };
    let mut report = Report::default();
    for name in security::NAMES {
        if arguments.only.is_empty() || arguments.only.iter().any(|only| only == name) {
            eprintln!("{name}");
            security::run(name, &settings, &mut report)
                .await
                .with_context(|| format!("scenario {name}"))?;
        }
    }
    println!("{report}");
    Ok(())
}

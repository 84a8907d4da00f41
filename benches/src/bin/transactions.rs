//! Measures the transactions of one broker. See `benches/README.md`.

use std::{env, path::PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use quipu_benches::{
    report::Report,
    transactions::{Scenario, Settings},
};

/// Measures the transactions of a release build of Quipu. Prints a Markdown table.
#[derive(Parser)]
struct Arguments {
    /// Run only this scenario; repeatable.
    #[arg(long, value_name = "NAME")]
    only: Vec<Scenario>,
    /// The factor for amounts and durations: above 0 and at most 1. Use 0.01 for a smoke test.
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0)]
    scale: f64,
    /// The `quipu` binary. Default: the one in the directory of this program.
    #[arg(long, value_name = "FILE")]
    quipu: Option<PathBuf>,
    /// An older `quipu` binary, for the comparison on topics without transactions.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// The directory for data, on a disk and not in memory. Default: the directory of this program.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let program = env::current_exe()?;
    let here = program
        .parent()
        .context("the path of this program has no directory")?;
    let settings = Settings {
        quipu: arguments.quipu.unwrap_or_else(|| here.join("quipu")),
        data: arguments.data.unwrap_or_else(|| here.to_owned()),
        baseline: arguments.baseline,
        scale: arguments.scale,
    };
    ensure!(
        settings.scale > 0.0 && settings.scale <= 1.0,
        "--scale must be above 0 and at most 1"
    );
    ensure!(
        settings.quipu.exists(),
        "{} does not exist: build it with `cargo build --profile dist -p quipu`, or give --quipu",
        settings.quipu.display()
    );
    let scenarios = match &arguments.only[..] {
        [] => Scenario::value_variants(),
        only => only,
    };
    let (mut report, mut failed) = (Report::default(), Vec::new());
    for scenario in scenarios {
        if let Err(error) = scenario.run(&settings, &mut report).await {
            failed.push(format!("scenario {scenario:?}: {error:#}"));
        }
    }
    println!("{report}");
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    Ok(())
}

//! Feeds mutated input to all decoders with stable Rust: `cargo run --release -p quipu-fuzz --
//! --seconds 20`.
//!
//! Each input is determined by the seed and the input's number. A panic, a hang or a failed check
//! ends the run and prints both. `--target T --seed S --from N --inputs 1` repeats a single input.
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    reason = "a fuzzer runs for a time on the real clock"
)]

mod amqp;
mod batch;
mod conversations;
mod credentials;
mod kafka;
mod kafka_listener;
mod mutate;
mod produce;
mod recovery;
mod resp;
mod samples;
mod schemas;
mod transactions;
mod unauthenticated;

use std::{
    panic,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Parser;

use mutate::Random;

/// The number of the current input, which the panic hook prints.
static INPUT: AtomicU64 = AtomicU64::new(0);

/// The maximum memory use of the process for any input, in bytes. It is about twice the size of the
/// largest uncompressed batch.
const MAX_MEMORY_BYTES: u64 = 1 << 30;

/// The names of the targets, in the order in which they run.
const NAMES: [&str; 13] = [
    "batch",
    "kafka",
    "source",
    "amqp",
    "resp",
    "schemas",
    "front",
    "transactions",
    "credentials",
    "unauthenticated",
    "produce",
    "wal",
    "segments",
];

#[derive(Parser)]
struct Arguments {
    /// The time for which each target runs, in seconds.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Run only this target; repeatable.
    #[arg(long, value_name = "NAME", value_parser = NAMES)]
    target: Vec<String>,
    /// The seed of all inputs.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of the first input.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// The maximum number of inputs.
    #[arg(long)]
    inputs: Option<u64>,
}

/// A decoder or a process that receives mutated inputs.
trait Target {
    /// Creates an input and feeds it to the target.
    ///
    /// # Errors
    /// Returns an error if a check fails.
    fn feed(&mut self, random: &mut Random) -> Result<()>;

    /// Runs the final checks after the last input.
    ///
    /// # Errors
    /// Returns an error if a check fails.
    fn finish(self: Box<Self>) -> Result<()> {
        Ok(())
    }
}

fn target(name: &str) -> Result<Box<dyn Target>> {
    Ok(match name {
        "batch" => Box::new(batch::Batches::new()?),
        "kafka" => Box::new(kafka::Frames),
        "source" => Box::new(kafka::SourceAnswers),
        "amqp" => Box::new(amqp::Frames::new()),
        "resp" => Box::new(resp::Requests),
        "schemas" => Box::new(schemas::Schemas),
        "front" => Box::new(kafka_listener::Listener::new()?),
        "transactions" => Box::new(transactions::Transactions::new()?),
        "credentials" => Box::new(credentials::Parsers::new()?),
        "unauthenticated" => Box::new(unauthenticated::Ports::new()?),
        "produce" => Box::new(produce::ProducePath::new()?),
        "wal" => Box::new(recovery::Recovery::new(recovery::DamagedFiles::Wal)?),
        "segments" => Box::new(recovery::Recovery::new(recovery::DamagedFiles::Segments)?),
        _ => anyhow::bail!("unknown target {name}"),
    })
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    // Abort on panics of other threads as well.
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        report(info);
        eprintln!("input {}", INPUT.load(Ordering::Relaxed));
        std::process::abort();
    }));
    for name in NAMES {
        if arguments.target.is_empty() || arguments.target.iter().any(|t| t == name) {
            run(name, &arguments)?;
        }
    }
    let peak = peak_memory()?;
    ensure!(peak < MAX_MEMORY_BYTES, "the inputs allocated {peak} bytes");
    println!("at most {} MB of memory", peak / 1_000_000);
    Ok(())
}

fn run(name: &str, arguments: &Arguments) -> Result<()> {
    let seed = arguments.seed;
    println!("fuzz {name}: seed {seed}, {} s", arguments.seconds);
    let mut target = target(name)?;
    let before = peak_memory()?;
    let end = Instant::now() + Duration::from_secs(arguments.seconds);
    let last = arguments.inputs.map_or(u64::MAX, |n| arguments.from + n);
    let mut number = arguments.from;
    while number < last && Instant::now() < end {
        INPUT.store(number, Ordering::Relaxed);
        target
            .feed(&mut Random::new(seed, number))
            .with_context(|| format!("--target {name} --seed {seed} --from {number} --inputs 1"))?;
        number += 1;
    }
    target.finish()?;
    println!(
        "fuzz {name}: {} inputs, ok; they allocated up to {} MB",
        number - arguments.from,
        // The kernel counts approximately, so the peak can fall.
        peak_memory()?.saturating_sub(before) / 1_000_000
    );
    Ok(())
}

fn peak_memory() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .context("status contains no VmHWM")?;
    let kib = line.split_whitespace().next().context("not a number")?;
    Ok(kib.parse::<u64>()? * 1024)
}

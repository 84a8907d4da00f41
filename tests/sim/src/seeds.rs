//! Runs many seeds, each in a separate process.

use std::{
    collections::BTreeMap,
    io::Read as _,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use clap::ValueEnum as _;

use crate::{Options, mutants::Mutant, run};

/// The maximum number of trace lines that are printed after a violation.
const MAX_TRACE_LINES: usize = 60;

/// Runs the first seed in this process. The parent process parses the line that starts with `seed`.
pub(crate) fn one(options: &Options) -> anyhow::Result<bool> {
    let outcome = run::run(options.plan(options.first_seed))?;
    let verdict = match &outcome.violation {
        None => "good",
        Some(violation) => violation.invariant,
    };
    if let Some(violation) = &outcome.violation {
        let skipped = outcome.tail.len().saturating_sub(MAX_TRACE_LINES);
        for line in outcome.tail.iter().skip(skipped) {
            println!("  {line}");
        }
        println!("  {}: {}", violation.invariant, violation.detail);
    }
    println!(
        "seed {} simulated {:.1} s events {} acknowledged {} fingerprint {:016x} verdict {verdict}",
        options.first_seed,
        outcome.simulated.as_secs_f64(),
        outcome.events,
        outcome.acknowledged,
        outcome.fingerprint
    );
    Ok(outcome.violation.is_none())
}

// Seeds that found bugs, at that time with `--minutes-each 5`, and the fixes:
// - 1 with `--minutes-each 0.5`: the voters had changed after the records that retention deleted.
//   Nothing was purged, and the next leader did not serve clients. The log now stores the voters as
//   of a purge.
// - 1: a membership change that waited for another one polled without a pause.
// - 4 and 6: a replica returned to a node without its files and considered itself the only voter,
//   as it had once been. It became leader, and others truncated committed entries. A returning
//   replica now starts from the last stable membership of the group.
// - 30085: a disk became full between two segments of a copy, and the copy was considered complete.
//   The snapshot, which had been rejected for that, was installed at the replica's next start and
//   left an undetected gap. A snapshot is now valid only if all of its segments exist.
// - 14: the sync of a copied segment failed and the process exited. After the restart, the data was
//   still in memory and the next sync succeeded, but a power loss discarded the data. Remains of a
//   copy are now written again.
// - 60082: a bug of the simulator, which corrupted a minority of the assigned replicas while the
//   corrupted one was still the only voter. It also revealed that a leader whose corruption was
//   found between two checks returned a permanent error for records that another replica would have
//   accepted.
// - 80282: a replica that started with corruption and did not know the other voters yet considered
//   itself the only one and returned a permanent error to producers.
// - 82965: retention deleted all batches of a producer that still waited for a response. A restart
//   rebuilt the producer state from the remaining batches, and the retried batch was appended
//   twice. The state of a log now includes the producer state at its first segment.
// - 83050: a leader did not finish a joint configuration. A voter that was only in its old half
//   became a learner, and the move was reported as complete although that learner remained.
// - 5021 with `--transactions --rot --minutes-each 2`: a leader trusted its lease after it had
//   transferred the leadership. Its coordinator fenced a producer that the next one had started.

/// The number of seeds between two summaries.
const SUMMARY_INTERVAL: u64 = 10;

/// The result that a child process has printed.
#[derive(Debug, Default)]
struct Report {
    text: String,
    simulated: f64,
    acknowledged: u64,
    verdict: String,
}

impl Report {
    fn read(text: String) -> Self {
        let last = text.lines().rfind(|line| line.starts_with("seed "));
        let words: Vec<&str> = last.unwrap_or_default().split(' ').collect();
        let after = |word| {
            let at = words.iter().position(|w| *w == word)?;
            words.get(at + 1).copied()
        };
        let number = |word| after(word).and_then(|w: &str| w.parse().ok());
        Self {
            simulated: number("simulated").unwrap_or_default(),
            acknowledged: number("acknowledged").unwrap_or_default() as u64,
            verdict: after("verdict").unwrap_or("crashed").to_owned(),
            text,
        }
    }
}

fn arguments(options: &Options, seed: u64, mutant: Option<Mutant>) -> Vec<String> {
    let plan = options.plan(seed);
    let mut arguments = vec![
        "--one".to_owned(),
        format!("--first-seed={seed}"),
        format!("--minutes-each={}", options.minutes_each),
        format!("--replicas={}", plan.replicas),
        format!("--partitions={}", options.partitions),
        format!("--producers={}", options.producers),
    ];
    arguments.extend(options.corrupts.then(|| "--rot".to_owned()));
    arguments.extend(options.clocks.then(|| "--clocks".to_owned()));
    arguments.extend(options.rollbacks.then(|| "--rollbacks".to_owned()));
    arguments.extend(options.returns.then(|| "--returns".to_owned()));
    arguments.extend(options.slow.then(|| "--slow".to_owned()));
    arguments.extend(options.copies.then(|| "--copies".to_owned()));
    arguments.extend(options.queues.then(|| "--queues".to_owned()));
    arguments.extend(options.transactions.then(|| "--transactions".to_owned()));
    arguments.extend(options.brokers.then(|| "--brokers".to_owned()));
    arguments.extend(options.bucket.then(|| "--bucket".to_owned()));
    arguments.extend(options.large_steps.then(|| "--large-steps".to_owned()));
    arguments.extend(options.operator.then(|| "--operator".to_owned()));
    arguments.extend(options.crowd.then(|| "--crowd".to_owned()));
    arguments.extend(options.plain.then(|| "--plain".to_owned()));
    arguments.extend(options.keys.then(|| "--keys".to_owned()));
    let without = options
        .without
        .iter()
        .filter_map(|it| it.to_possible_value());
    arguments.extend(without.map(|name| format!("--without={}", name.get_name())));
    let front = options.front.and_then(|front| front.to_possible_value());
    arguments.extend(front.map(|name| format!("--front={}", name.get_name())));
    let name = mutant.and_then(|mutant| mutant.to_possible_value());
    arguments.extend(name.map(|name| format!("--mutant={}", name.get_name())));
    arguments
}

fn start(options: &Options, seed: u64, mutant: Option<Mutant>) -> anyhow::Result<Child> {
    let program = std::env::current_exe().context("the path of this program is unknown")?;
    Command::new(program)
        .args(arguments(options, seed, mutant))
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .context("cannot start the process of a seed")
}

fn finish(mut child: Child) -> anyhow::Result<Report> {
    let mut text = String::new();
    let mut out = child
        .stdout
        .take()
        .context("cannot read the output of a seed")?;
    out.read_to_string(&mut text)?;
    child.wait()?;
    Ok(Report::read(text))
}

/// Runs all seeds and prints their results. Returns whether all of them passed.
#[allow(
    clippy::disallowed_methods,
    reason = "the speed of a run is measured in real time"
)]
pub(crate) fn all(options: &Options) -> anyhow::Result<bool> {
    let started = Instant::now();
    let (mut running, mut total) = (BTreeMap::new(), Total::default());
    for seed in options.first_seed..options.first_seed + options.seeds {
        running.insert(seed, start(options, seed, options.mutant)?);
        if running.len() >= options.jobs
            && let Some((seed, child)) = running.pop_first()
        {
            total.add(&show(options, seed, finish(child)?));
            if total.seeds.is_multiple_of(SUMMARY_INTERVAL) {
                println!("{}", total.summary(started.elapsed()));
            }
        }
    }
    for (seed, child) in running {
        total.add(&show(options, seed, finish(child)?));
    }
    println!("{}", total.summary(started.elapsed()));
    Ok(total.bad == 0)
}

/// The sum of all results so far.
#[derive(Debug, Default)]
struct Total {
    seeds: u64,
    seconds: f64,
    acknowledged: u64,
    bad: u64,
}

impl Total {
    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.seconds += report.simulated;
        self.acknowledged += report.acknowledged;
        self.bad += u64::from(report.verdict != "good");
    }

    fn summary(&self, took: Duration) -> String {
        let took = took.max(Duration::from_millis(1)).as_secs_f64();
        format!(
            "{} seeds: {:.2} cluster-hours in {took:.0} s ({:.1} times real time), {} records acknowledged, {} violations",
            self.seeds,
            self.seconds / 3600.0,
            self.seconds / took,
            self.acknowledged,
            self.bad,
        )
    }
}

fn show(options: &Options, seed: u64, report: Report) -> Report {
    let Report { text, verdict, .. } = &report;
    if verdict == "good" {
        print!("{text}");
    } else {
        println!("{text}seed {seed} violated {verdict}. To repeat it with the whole trace:");
        let arguments = arguments(options, seed, options.mutant);
        // Another build may lack the assertion that failed.
        let program = std::env::args().next().unwrap_or_default();
        println!("  {program} {} --print", arguments.join(" "));
    }
    report
}

/// Runs all mutants. Returns whether each was detected by one of its own invariants.
pub(crate) fn mutants(options: &Options) -> anyhow::Result<bool> {
    let mut all_caught = true;
    for mutant in Mutant::value_variants() {
        if mutant.needs_corruption() != options.corrupts
            || mutant.needs_brokers() != options.brokers
            || mutant.needs_operator() != options.operator
            || mutant.needs_keys() != options.keys
            || mutant.needs_bucket() != options.bucket
            || mutant.front() != options.front
            || mutant.needs_slowness() != options.slow
            || mutant.needs_copies() != options.copies
            || mutant.needs_queues() != options.queues
            || mutant.needs_transactions() != options.transactions
        {
            continue;
        }
        let mut caught = None;
        for seed in options.first_seed..options.first_seed + options.seeds {
            let report = finish(start(options, seed, Some(*mutant))?)?;
            if report.verdict != "good" {
                caught = Some((seed, report.verdict));
                break;
            }
        }
        all_caught &= match &caught {
            None => {
                println!("{mutant:?} was not caught in {} seeds", options.seeds);
                false
            }
            Some((seed, verdict)) => {
                let named = mutant.caught_by().contains(&verdict.as_str());
                let how = if named {
                    "as expected"
                } else {
                    "but by an unexpected invariant"
                };
                println!("{mutant:?} was caught by {verdict} in seed {seed}: {how}");
                named
            }
        };
    }
    Ok(all_caught)
}

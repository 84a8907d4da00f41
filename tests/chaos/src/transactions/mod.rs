//! Tests transactions under faults. Groups of copiers copy the topic of the load to one output
//! topic, and abort some transactions on purpose. Each trial is one fault and the recovery from it.
//! Readers must receive exactly one copy of each input from each group.

pub(crate) mod copier;
mod faults;
mod history;
mod inspect;
mod observations;
mod pipeline;
mod process;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use rand::{SeedableRng, rngs::StdRng};

use self::{faults::Fault, pipeline::Pipeline, process::Program};
use crate::{
    ISOLATION_TOOLS, cluster::Cluster, load::Load, rounds::Findings, trials::print_quantiles,
};

const OUTPUT: &str = "copies";
const OUTPUT_PARTITIONS: u32 = 3;
/// The maximum time for each step.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// The faults that the trials of transactions inject in turn; default: all
    #[arg(long, value_delimiter = ',')]
    transaction_faults: Vec<Fault>,
    /// The class path with `Copier` and Kafka's client; default: no Java copiers
    #[arg(long, env = "QUIPU_CHAOS_CLASS_PATH")]
    class_path: Option<String>,
}

impl Options {
    /// Returns the requested faults that are possible on this machine. Prints the others.
    fn faults(&self, isolated: bool) -> Vec<Fault> {
        let mut faults = match self.transaction_faults.is_empty() {
            true => Fault::value_variants().to_vec(),
            false => self.transaction_faults.clone(),
        };
        faults.retain(|fault| {
            let missing = match fault {
                Fault::CutCoordinator | Fault::CutLeader | Fault::CutCopier if !isolated => {
                    ISOLATION_TOOLS
                }
                Fault::LateEnd if self.class_path.is_none() => "the Java copiers",
                _ => return true,
            };
            crate::skips::record(fault, missing);
            false
        });
        faults
    }

    fn programs(&self) -> Vec<Program> {
        let mut programs = vec![Program::Rust, Program::Worker];
        match self.class_path.clone() {
            Some(class_path) => programs.push(Program::Java { class_path }),
            None => println!("skipped: the Java copiers, which need a JDK and Maven"),
        }
        programs
    }
}

/// Runs the trials and checks the output. Stops early if the copiers do not recover.
///
/// # Errors
/// Returns an error if no fault is possible, a command fails, or the copiers do not start.
pub(crate) fn run(
    cluster: &mut Cluster,
    load: &mut Load,
    options: &Options,
    trials: u32,
    seed: u64,
) -> Result<Findings> {
    let faults = options.faults(cluster.config.isolated);
    ensure!(
        !faults.is_empty(),
        "none of these faults is possible on this machine"
    );
    println!("seed {seed}, faults {faults:?}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut pipeline = Pipeline::start(cluster, load, &options.programs())?;
    pipeline.recover().context("before the first fault")?;
    let mut pauses = BTreeMap::<_, Vec<_>>::new();
    for (trial, fault) in (1..=trials).zip(faults.iter().cycle()) {
        pipeline.observations.history.lock().trial = trial;
        let began = Instant::now();
        let injected = fault.inject(&mut pipeline, &mut rng);
        match pipeline.recover().and(injected) {
            Ok(effect) => {
                println!(
                    "trial {trial}: {fault:?}, {}; recovered after {:.1} s",
                    effect.target,
                    began.elapsed().as_secs_f64()
                );
                if let Some((name, pause)) = effect.pause {
                    println!("  {name}: {:.3} s", pause.as_secs_f64());
                    pauses.entry(name).or_default().push(pause);
                }
            }
            Err(error) => {
                println!("trial {trial}: {fault:?}: {error:#}");
                pipeline
                    .problems
                    .push(format!("trial {trial}, {fault:?}: {error:#}"));
                break;
            }
        }
    }
    for (name, pauses) in pauses {
        print_quantiles(&name, pauses);
    }
    Ok(Findings {
        problems: pipeline.finish(),
        ..Findings::default()
    })
}

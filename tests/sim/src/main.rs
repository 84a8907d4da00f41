//! Simulates a whole cluster in one thread, with a virtual clock and faults that are determined by
//! a seed.
//!
//! Each node runs the real storage and replication code. Its disk is in memory and loses unsynced
//! data in a power loss. The network delays and loses messages and can be partitioned. The same
//! seed always gives the same run. Each seed runs in a separate process, because the randomness of
//! a process can be seeded only once.

mod blocking;
mod brokers;
mod capture;
mod clock;
mod cluster;
mod compaction;
mod copies;
mod corruption;
mod disk;
mod entropy;
mod erasure;
mod faults;
mod groups;
mod invariants;
mod keyed_records;
mod liveness;
mod load;
mod mutants;
mod network;
mod operator;
mod placement;
mod queues;
mod readers;
mod reassignments;
mod replicas;
mod retention;
mod returns;
mod rng;
mod rollbacks;
mod run;
mod seeds;
mod sizes;
mod slowness;
mod steady_state;
mod trace;
mod transactions;
mod transfers;
mod transport;
mod workers;
mod workloads;
mod wrong_clocks;

use std::{process::ExitCode, time::Duration};

use clap::{Parser, ValueEnum as _};

use crate::{brokers::fronts::Front, mutants::Mutant, run::Plan};

/// The allocator of the broker. A simulation spends much of its time on small allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number of additional nodes to which partitions can move.
const SPARE_NODES: u64 = 2;
/// Seeds that are a multiple of this number use compacted partitions.
const COMPACTED_SEED_INTERVAL: u64 = 4;

/// Simulates clusters with random faults.
#[derive(Clone, Debug, Parser)]
struct Options {
    /// The number of seeds to run.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// The time for which faults are injected in each run, in simulated minutes.
    #[arg(long, default_value_t = 5.0)]
    minutes_each: f64,
    /// The number of replicas of each partition at the start and at the end. By default, most seeds
    /// use three and some use five.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=9))]
    replicas: Option<u64>,
    #[arg(long, default_value_t = 2)]
    partitions: u32,
    /// The number of producers for each partition.
    #[arg(long, default_value_t = 3)]
    producers: u32,
    /// The number of processes to run at the same time.
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Run with this deliberately broken code.
    #[arg(long, value_enum)]
    mutant: Option<Mutant>,
    /// Corrupt bytes on disks in every seed. By default, only every fifth seed does this. With
    /// `--mutants`, run the mutants of repairs instead of the others.
    #[arg(long = "rot")]
    corrupts: bool,
    /// Delete records by age, and set the clocks of a minority wrong by up to about a year.
    #[arg(long)]
    clocks: bool,
    /// Start older copies of data directories, which other nodes must reject.
    #[arg(long)]
    rollbacks: bool,
    /// Instead of random faults, move partitions away from a node and back, while one of three
    /// replicas misses both moves.
    #[arg(long, conflicts_with_all = ["brokers", "operator", "mutants", "clocks", "rollbacks", "corrupts"])]
    returns: bool,
    /// Instead of random faults, keep links, disks or processors slow, and check progress
    /// meanwhile. With `--mutants`, run the mutants of slowness instead of the others.
    #[arg(long, conflicts_with_all = ["brokers", "operator", "queues", "transactions", "returns", "clocks", "rollbacks", "corrupts"])]
    slow: bool,
    /// Instead of random faults, let followers copy a long log slowly, and check that they return
    /// under load. With `--mutants`, run the mutants of copies instead of the others.
    #[arg(long, conflicts_with_all = ["slow", "brokers", "operator", "queues", "transactions", "returns", "clocks", "rollbacks", "corrupts"])]
    copies: bool,
    /// Run queues instead of a consumer group and compaction. With `--mutants`, run the mutants of
    /// queues instead of the others.
    #[arg(long)]
    queues: bool,
    /// Run transactions instead of the other clients, with smaller files and shorter faults. With
    /// `--mutants`, run the mutants of transactions instead of the others.
    #[arg(long, conflicts_with_all = ["queues", "clocks", "rollbacks"])]
    transactions: bool,
    /// Run whole brokers: metadata, reassignments, queues and transactions
    #[arg(long, conflicts_with_all = ["queues", "transactions", "clocks", "rollbacks", "corrupts"])]
    brokers: bool,
    /// Give the brokers a faulty bucket, tiered topics and restores. With `--mutants`, run the
    /// mutants of the bucket instead of the others.
    #[arg(long, requires = "brokers")]
    bucket: bool,
    /// Instead of random faults, crash the leader of the keyspace inside a large step, and restore
    /// a point from inside another one.
    #[arg(long, requires = "bucket", conflicts_with = "mutants")]
    large_steps: bool,
    /// Give the brokers the clients of this front. With `--mutants`, run its mutants instead of the
    /// others.
    #[arg(long, value_enum, requires = "brokers", conflicts_with = "bucket")]
    front: Option<Front>,
    /// Run a random operator that replaces, drains and recovers machines. With `--mutants`, run the
    /// mutants of these operations instead of the others.
    #[arg(long, conflicts_with_all = ["brokers", "queues", "transactions", "clocks", "rollbacks", "corrupts"])]
    operator: bool,
    /// Give the operator many idle topics and queues, and count their work.
    #[arg(long, requires = "operator", conflicts_with_all = ["mutant", "mutants"])]
    crowd: bool,
    /// Use the calls of the gRPC service Records, while one machine after another fails.
    #[arg(long, requires = "operator", conflicts_with_all = ["crowd", "mutant", "mutants"])]
    plain: bool,
    /// Race conditional appends for a few keys, while one machine after another fails. With
    /// `--mutants`, run their mutants instead of the others.
    #[arg(long, requires = "operator", conflicts_with_all = ["crowd", "plain"])]
    keys: bool,
    /// Leave out these workloads of `--brokers` and `--operator`.
    #[arg(long, value_enum, value_delimiter = ',')]
    without: Vec<workloads::Kind>,
    /// Run every mutant until an invariant detects it, for at most `--seeds` seeds each.
    #[arg(long)]
    mutants: bool,
    /// Run only the first seed, in this process, and print the end of its trace if it fails.
    #[arg(long)]
    one: bool,
    /// Print the whole trace to standard error. Requires `--one`.
    #[arg(long)]
    print: bool,
}

impl Options {
    fn plan(&self, seed: u64) -> Plan {
        let replicas = if seed % 4 == 3 { 5 } else { 3 };
        let returns = self.returns || self.mutant == Some(Mutant::ForgetsRemoval);
        let copies = self.copies || self.mutant.is_some_and(Mutant::needs_copies);
        let replicas = match returns || copies {
            true => 3,
            false => self.replicas.unwrap_or(replicas),
        };
        let slow = self.slow || self.mutant.is_some_and(Mutant::needs_slowness);
        // Corruption could hide the effects of other mutants.
        let corrupts = self.corrupts
            || (self.mutant.is_none() && !returns && !slow && !copies && seed % 5 == 2);
        let queues = self.queues || self.mutant.is_some_and(Mutant::needs_queues);
        let transactions = self.transactions || self.mutant.is_some_and(Mutant::needs_transactions);
        let compacts = match self.mutant {
            Some(mutant) => mutant.needs_compaction(),
            None => !queues && seed.is_multiple_of(COMPACTED_SEED_INTERVAL),
        };
        let groups = match self.mutant {
            Some(mutant) => mutant.needs_groups(),
            // The members keep their partition awake, which is most of the work of a light load.
            None if slow => seed % 3 == 2,
            None => !queues && !transactions && !copies && seed % 3 != 1,
        };
        let brokers = self.brokers || self.mutant.is_some_and(Mutant::needs_brokers);
        let mut workloads = match self.mutant {
            Some(mutant) => Vec::from_iter(mutant.workload()),
            None => workloads::Kind::value_variants().to_vec(),
        };
        workloads.retain(|it| !self.without.contains(it));
        Plan {
            seed,
            nodes: replicas + SPARE_NODES,
            replicas: replicas as usize,
            partitions: match (brokers, copies) {
                (true, _) => 0,
                (_, true) => 1,
                _ => self.partitions,
            },
            producers: self.producers,
            fault_duration: Duration::from_secs_f64(self.minutes_each * 60.0),
            mutant: self.mutant,
            corrupts,
            clocks: self.clocks || self.mutant.is_some_and(Mutant::needs_clocks),
            rollbacks: self.rollbacks,
            returns,
            slow,
            copies,
            compacts,
            groups: groups && !brokers,
            brokers,
            operator: self.operator || self.mutant.is_some_and(Mutant::needs_operator),
            scenario: match (self.crowd, self.plain) {
                _ if self.keys || self.mutant.is_some_and(Mutant::needs_keys) => {
                    operator::Scenario::Keys
                }
                (true, _) => operator::Scenario::Crowd,
                (_, true) => operator::Scenario::Plain,
                _ => operator::Scenario::RandomSteps,
            },
            bucket: self.bucket || self.mutant.is_some_and(Mutant::needs_bucket),
            large_steps: self.large_steps,
            front: self.front.or(self.mutant.and_then(Mutant::front)),
            queues,
            transactions,
            workloads,
            print: self.print,
        }
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    let good = if options.one {
        seeds::one(&options)?
    } else if options.mutants {
        seeds::mutants(&options)?
    } else {
        seeds::all(&options)?
    };
    Ok(if good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

//! `quipu`: the broker, the command line and the load tester in one binary.
#![forbid(unsafe_code)]

mod acl;
mod amqp;
mod apply;
mod bench;
mod cert;
mod cluster;
#[cfg(test)]
mod compatibility;
mod confirm;
mod consume;
mod debug;
mod demo;
mod dlq;
mod existing;
mod exporter;
mod format;
mod group;
mod key;
mod log;
mod logging;
mod memory_limit;
mod mirror;
mod node;
mod open_files;
mod output;
mod owner_column;
mod password;
mod produce;
mod profile;
mod progress;
mod push;
mod queue;
mod quota;
mod remote;
mod schedule;
mod schema;
mod settings;
mod shell;
mod signals;
mod table;
mod top;
mod topic;
mod txn;
mod user;
mod values;

use std::{process::ExitCode, time::Duration};

use anyhow::Result;
use clap::{Parser, Subcommand};
use quipu_model::units;
use quipu_notation::record_json as json;
use quipu_options::{AnyOrder, ExportArgs, LogArgs, connect, exit, files, terminal};

/// Reuses the memory of large buffers. The system's allocator returns freed buffers to the kernel,
/// which must then zero new pages for every received message. Zeroing takes a fifth of a broker's
/// processor time.
#[cfg(not(feature = "live-heap"))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
#[cfg(feature = "live-heap")]
#[global_allocator]
static ALLOCATOR: cap::Cap<mimalloc::MiMalloc> = cap::Cap::new(mimalloc::MiMalloc, usize::MAX);

/// Tokio gives blocking work to the thread that has waited longest. With the default of 10 s,
/// a few calls per second keep every thread of the largest burst alive. The allocator keeps pages
/// for each thread until it ends, and they fill for hours.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_millis(100);

/// Empty if the build does not know its commit.
const COMMIT: &str = env!("BUILT_COMMIT");
/// The version, and the commit in parentheses if it is known.
const RELEASE: &str = env!("BUILT_RELEASE");

const EXAMPLES: &str = "\
Examples:
  quipu dev
  quipu topic create orders --partitions 6
  echo 'first record' | quipu produce orders
  quipu consume orders

Each command has its own examples: quipu COMMAND --help";

/// A distributed, partitioned, append-only log
#[derive(Debug, Parser)]
#[command(name = "quipu", version, long_version = RELEASE)]
#[command(max_term_width = 110, after_help = EXAMPLES)]
struct Cli {
    #[command(flatten)]
    log: LogArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a single node for development, with its data in ./quipu-data
    Dev(node::DevArgs),
    /// Show a failover: run a cluster of three nodes for 10 seconds and kill a leader
    Demo(demo::DemoArgs),
    /// Run a node of a cluster
    Server(node::ServerArgs),
    /// Create, list, change and delete topics
    Topic(topic::TopicArgs),
    /// Show consumer groups and their lag, and change their offsets
    Group(group::GroupArgs),
    /// List, describe and abort transactions
    Txn(txn::TxnArgs),
    /// Manage work queues, and send and receive their messages
    Queue(queue::QueueArgs),
    /// Register, check, list and import the schemas of records
    Schema(schema::SchemaArgs),
    /// Make topics, queues, schemas, ACLs and quotas match a file
    Apply(apply::ApplyArgs),
    /// Import the definitions of RabbitMQ, and list exchanges, bindings and consumers
    Amqp(amqp::AmqpArgs),
    /// Publish records later or periodically
    Schedule(schedule::ScheduleArgs),
    /// Deliver records to HTTP endpoints as signed webhooks
    Push(push::PushArgs),
    /// List dead-letter records and send them back for processing
    Dlq(dlq::DlqArgs),
    /// Show the state of the cluster, move partitions and remove nodes
    Cluster(cluster::ClusterArgs),
    /// Copy topics from Kafka or another cluster with their offsets, and switch over
    Mirror(mirror::MirrorArgs),
    /// Show and check the bucket, and take restore points
    Remote(remote::RemoteArgs),
    /// Show the load of the nodes, the busiest topics and the slowest groups
    Top(top::TopArgs),
    /// Limit the bytes, the requests and the new connections of clients
    Quota(quota::QuotaArgs),
    /// Create, renew and revoke the certificates of nodes and users
    Cert(cert::CertArgs),
    /// Manage users with their passwords, access keys and roles
    User(user::UserArgs),
    /// Allow and deny operations on topics, groups, transactional ids and the cluster
    Acl(acl::AclArgs),
    /// Write records to a topic, one for each line of standard input
    Produce(produce::ProduceArgs),
    /// Print the records of a topic
    Consume(consume::ConsumeArgs),
    /// Read the records of one key, and append to them on a condition
    Key(key::KeyArgs),
    /// Write the records of a topic to Parquet files or an Iceberg table, each record exactly once
    Export(Box<ExportArgs>),
    /// Measure throughput and latency
    Bench(bench::BenchArgs),
    /// Store the addresses and credentials of clusters, and switch between them
    Profile(profile::ProfileArgs),
    /// Collect diagnostics
    Debug(debug::DebugArgs),
    /// Inspect the data files of a stopped broker
    Log(log::LogCommands),
    /// Print a completion script for a shell
    Completions(shell::CompletionsArgs),
    /// Write the manual pages to a directory
    Man(shell::ManArgs),
}

impl Command {
    /// The log filter if none is given. Client commands print only their result. Warnings of the
    /// Raft library are left out: replicas log failures themselves.
    fn default_log(&self) -> &'static str {
        match self {
            Self::Server(_) => "info",
            Self::Dev(_) => "warn",
            // Only the log shows that a reader waits for a topic, a broker or the bucket.
            Self::Consume(_) => "off,quipu_client::groups=warn,quipu_client::consumer=warn",
            Self::Queue(_) => "off,quipu_client::queue::stream=warn",
            _ => "off",
        }
    }

    fn has_audit_log(&self) -> bool {
        match self {
            Self::Server(_) => true,
            Self::Dev(args) => args.is_secure(),
            _ => false,
        }
    }

    async fn run(self) -> Result<()> {
        match self {
            Self::Dev(args) => node::dev(args).await,
            Self::Demo(args) => demo::run(args).await,
            Self::Server(args) => node::server(args).await,
            Self::Topic(args) => topic::run(args).await,
            Self::Group(args) => group::run(args).await,
            Self::Txn(args) => txn::run(args).await,
            Self::Queue(args) => queue::run(args).await,
            Self::Schema(args) => schema::run(args).await,
            Self::Apply(args) => apply::run(args).await,
            Self::Amqp(args) => amqp::run(args).await,
            Self::Schedule(args) => schedule::run(args).await,
            Self::Push(args) => push::run(args).await,
            Self::Dlq(args) => dlq::run(args).await,
            Self::Cluster(args) => cluster::run(args).await,
            Self::Mirror(args) => exit::require_end(mirror::run(args).await),
            Self::Remote(args) => exit::require_end(remote::run(args).await),
            Self::Top(args) => top::run(args).await,
            Self::Quota(args) => quota::run(args).await,
            Self::Cert(args) => cert::run(args),
            Self::User(args) => user::run(args).await,
            Self::Acl(args) => acl::run(args).await,
            Self::Produce(args) => produce::run(args).await,
            Self::Consume(args) => consume::run(args).await,
            Self::Key(args) => key::run(args).await,
            Self::Export(_) => Err(exporter::execute()),
            Self::Bench(args) => bench::run(args).await,
            Self::Profile(args) => profile::run(args),
            Self::Debug(args) => debug::run(args).await,
            Self::Log(args) => log::run(args),
            Self::Completions(args) => shell::completions(&args),
            Self::Man(args) => shell::man(&args),
        }
    }
}

/// Runs the command that the arguments of the process name.
pub fn main() -> ExitCode {
    disable_huge_pages();
    exit::run(|AnyOrder(cli)| start(cli))
}

/// With huge pages, the mostly unused ring buffers of a Raft group would take 2 MiB of memory each.
/// An error means that the kernel has no huge pages.
fn disable_huge_pages() {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

fn start(cli: Cli) -> Result<()> {
    logging::init(
        &cli.log,
        cli.command.default_log(),
        cli.command.has_audit_log(),
    )?;
    open_files::raise_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE)
        .build()?;
    let result = runtime.block_on(cli.command.run());
    // Does not wait for a thread that reads standard input, or for a shutdown that a second signal
    // has interrupted.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory, Parser};

    use super::Cli;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn valid_command_lines_are_accepted() {
        for line in [
            "quipu dev --data-dir d --grpc-listen 127.0.0.1:0 --log debug --log-format json",
            "quipu server --node-id 1 --data-dir d --config f --memory 1GiB",
            "quipu topic create t --partitions 3 --config retention.ms=1 --config segment.bytes=4096",
            "quipu topic list --json --broker host:9093",
            "quipu topic alter t --config retention.ms=1 --reset segment.ms",
            "quipu topic delete-records t --partition 1 --before 100",
            "quipu topic delete-records t --partition 1 --before latest",
            "quipu produce t --partition 1 --header a=b --header a=c --acks leader --compression zstd",
            "quipu consume t --from -10 --to @2026-11-24T10:00:00Z --count 5 --format raw --follow",
            "quipu consume t --from=@1700000000000 --partition 1 --partition 2",
            "quipu consume t --group g --from latest --count 5",
            "quipu bench produce --records 10 --record-size 100 --producers 4 --batch-bytes 1MiB --rate 1000",
            "quipu consume t --format arrow --schema f --registry http://localhost:8081",
            "quipu export t --out s3://b/p --follow --interval 10s --file-size 1GiB --merge-below 0",
            "quipu export t --print-schema",
            "quipu bench consume --topic t --json",
            "quipu bench worker --topic t --group g --concurrency 8 --json",
            "quipu server --node-id 1 --data-dir d --voters 1@a:9093,2@b:9093 --rack r1",
            "quipu server --node-id 4 --data-dir d --join a:9093,b:9093",
            "quipu server --node-id 4 --data-dir d --voters 1@a:9093 --join a:9093",
            "quipu group list --json",
            "quipu group describe g",
            "quipu group reset-offsets g --topic t --partition 1 --to earliest",
            "quipu group reset-offsets g --topic t --topic u --shift-by -10 --dry-run",
            "quipu group reset-offsets g --all-topics --to @2026-11-24T10:00:00Z",
            "quipu group reset-offsets g --from-file f",
            "quipu group delete g",
            "quipu dlq list orders --group g --all --limit 5 --json",
            "quipu dlq list orders.g.dead --key k",
            "quipu dlq show orders --group g --partition 0 --offset 7",
            "quipu dlq redrive orders --group g",
            "quipu dlq redrive orders --group g --partition 0 --from 5 --to 9",
            "quipu cluster status --json",
            "quipu cluster status --wait 60",
            "quipu cluster rebalance --dry-run",
            "quipu cluster rebalance --leaders-only --concurrency 8",
            "quipu cluster nodes",
            "quipu cluster reassign t --partition 1 --replicas 1,2,4 --no-wait",
            "quipu cluster transfer-leader t --partition 1 --to 2",
            "quipu cluster decommission 3",
            "quipu quota set billing --produce 1MiB --fetch none",
            "quipu quota set --default --fetch 10MiB --json",
            "quipu quota list --json",
            "quipu quota remove billing",
            "quipu quota remove --default",
            "quipu produce t --client-id billing",
            "quipu consume t --client-id billing",
            "quipu log dump f --records",
            "quipu log verify d",
            "quipu completions zsh",
            "quipu man d",
        ] {
            if let Err(error) = parse(line) {
                panic!("{line}: {error}");
            }
        }
    }

    #[test]
    fn invalid_command_lines_are_refused() {
        for line in [
            "quipu",
            "quipu produce",
            "quipu produce t --acks some",
            "quipu consume t --from soon",
            "quipu consume t --group g --partition 1",
            "quipu key append t k",
            "quipu key append t k --no-record --unchanged-since 1",
            "quipu key read t k --last --from 1",
            "quipu export t",
            "quipu export t --out d --follow --to 5",
            "quipu export t --out d --file-size 2GiB",
            "quipu topic create t --config retention.ms",
            "quipu dlq show orders --group g",
            "quipu cluster reassign t --partition 1",
            "quipu group reset-offsets g --topic t",
            "quipu group reset-offsets g --topic t --to latest --shift-by 1",
            "quipu topic delete-records t --partition 1 --before -1",
            "quipu mirror create old",
            "quipu mirror resume old --source-user ada",
            "quipu quota set billing",
            "quipu quota set --produce 1MiB",
            "quipu quota set billing --default --produce 1MiB",
            "quipu quota set billing --produce 0",
            "quipu quota remove",
            "quipu acl allow ada --read",
            "quipu acl allow ada --topic t",
            "quipu acl allow role:x --read --topic t",
            "quipu txn abort",
            "quipu txn abort a --force",
            "quipu txn abort a --topic t --partition 0 --producer 1",
            "quipu txn abort --topic t --partition 0",
            "quipu user roles ada",
            "quipu topic list --password-file f",
            "quipu topic list --user ada --token-file f",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    /// Checks a command and its subcommands.
    fn check_examples(command: &Command) {
        let help = command.get_after_help().map(ToString::to_string);
        let name = command.get_name();
        if command.has_subcommands() {
            command.get_subcommands().for_each(check_examples);
            return;
        }
        let help = help.unwrap_or_else(|| panic!("{name} has no examples"));
        let lines: Vec<_> = help.lines().skip(1).collect();
        assert!(!lines.is_empty(), "{name} has no examples");
        for line in lines {
            let (_, command) = line.split_once("quipu ").unwrap();
            let command = command.split(['<', '>', '|']).next().unwrap_or_default();
            // Every second part is in quotes, and is one word.
            let words = command
                .split('\'')
                .enumerate()
                .flat_map(|(index, part)| match index % 2 {
                    0 => part.split_whitespace().collect(),
                    _ => vec![part],
                });
            if let Err(error) = Cli::try_parse_from(["quipu"].into_iter().chain(words)) {
                panic!("{line}: {error}");
            }
        }
    }

    #[test]
    fn every_command_has_examples_that_are_accepted() {
        let mut command = Cli::command().disable_help_subcommand(true);
        command.build();
        command.get_subcommands().for_each(check_examples);
    }
}

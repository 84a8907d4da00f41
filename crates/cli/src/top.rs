//! `quipu top`.

use std::{
    io::{self, IsTerminal, Write, stdout},
    time::Duration,
};

use anyhow::Result;
use clap::Args;
use quipu_client::monitor::{
    GroupDetails, GroupReport, GroupStatistics, NodeUsage, Report, Statistics, StatisticsQuery,
    Throughput, TopicStatistics,
};
use quipu_notation::Owners;

use crate::{
    connect::ConnectArgs,
    owner_column::OwnerColumn,
    table,
    units::{format_bytes, format_seconds},
};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Moves the cursor to the top left corner and clears the terminal.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu top
  quipu top --once --rows 50")]
pub(crate) struct TopArgs {
    /// Print the figures once and exit
    #[arg(long)]
    once: bool,
    /// The maximum number of topics, and of groups
    #[arg(long, value_name = "N", default_value_t = 10)]
    rows: usize,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) async fn run(args: TopArgs) -> Result<()> {
    let client = args.connect.connect().await?;
    let monitor = client.monitor();
    let mut previous = Statistics::default();
    loop {
        // One write for the whole screen avoids flicker.
        let mut screen = Vec::new();
        match monitor.report(&StatisticsQuery::default()).await {
            Ok(current) => {
                let owners = Owners::read_with_groups(&client).await.unwrap_or_default();
                write_tables(&mut screen, &current, &previous, &owners, args.rows)?;
                previous = current.statistics;
            }
            Err(error) if args.once => return Err(error.into()),
            Err(error) => writeln!(screen, "no node responds: {error}")?,
        }
        let (before, after) = match (args.once, stdout().is_terminal()) {
            (true, _) => ("", ""),
            (false, true) => (CLEAR_SCREEN, ""),
            (false, false) => ("", "\n"),
        };
        stdout().write_all(&[before.as_bytes(), &screen, after.as_bytes()].concat())?;
        if args.once {
            return Ok(());
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

fn write_tables(
    out: &mut impl Write,
    report: &Report,
    previous: &Statistics,
    owners: &Owners,
    max_rows: usize,
) -> io::Result<()> {
    let current = &report.statistics;
    let of_topics = current.topics.iter().map(|it| (it.topic.as_str(), ""));
    let of_groups = current
        .groups
        .iter()
        .map(|it| (it.topic.as_str(), it.group.as_str()));
    let owner = OwnerColumn::of_groups(owners, of_topics.chain(of_groups));
    for node in &current.missing_nodes {
        writeln!(out, "node {node} does not respond: its figures are missing")?;
    }
    if !report.partial_groups.is_empty() {
        writeln!(
            out,
            "some groups lack the rows of topics that the user may not describe"
        )?;
    }
    if !current.nodes.is_empty() {
        let headings = [
            "NODE",
            "RECORDS/S",
            "IN/S",
            "OUT/S",
            "PRODUCE-P99",
            "SYNC-P99",
            "CPU",
            "MEMORY",
            "DISK-FREE",
        ];
        let rows: Vec<_> = current.nodes.iter().map(node_row).collect();
        table::write(out, headings, &rows)?;
        writeln!(out)?;
    }

    let mut topics: Vec<_> = current.topics.iter().collect();
    let load = |topic: &TopicStatistics| {
        topic
            .throughput
            .map_or(0.0, |it| it.bytes_in + it.bytes_out)
    };
    topics.sort_by(|a, b| {
        load(b)
            .total_cmp(&load(a))
            .then(b.size_bytes.cmp(&a.size_bytes))
    });
    let rows: Vec<_> = topics
        .into_iter()
        .take(max_rows)
        .map(|it| topic_row(it, &owner))
        .collect();
    table::write(
        out,
        [
            "TOPIC",
            "RECORDS/S",
            "IN/S",
            "OUT/S",
            "SIZE",
            owner.heading(),
        ],
        &rows,
    )?;
    writeln!(out)?;

    let mut groups: Vec<_> = report.groups.iter().collect();
    let backlog = |it: &GroupReport| {
        (
            it.figures.lag,
            it.details.unsent_dead_letters,
            it.details.lost,
            it.figures.dead_letters,
        )
    };
    groups.sort_by(|a, b| {
        let by_age = b.figures.lag_seconds.total_cmp(&a.figures.lag_seconds);
        by_age.then(backlog(b).cmp(&backlog(a)))
    });
    let rows: Vec<_> = groups
        .iter()
        .take(max_rows)
        .map(|it| group_row(&it.figures, it.details, previous, &owner))
        .collect();
    table::write(
        out,
        [
            "GROUP",
            "TOPIC",
            "LAG",
            "AGE",
            "CONSUMED/S",
            "DELAYED",
            "DEAD-LETTERS",
            "UNSENT",
            "LOST",
            owner.heading(),
        ],
        &rows,
    )
}

fn rates(throughput: Option<Throughput>) -> [String; 3] {
    let rates = throughput.unwrap_or_default();
    let records = format!("{:.0}", rates.records_in);
    [
        records,
        format_bytes(rates.bytes_in),
        format_bytes(rates.bytes_out),
    ]
}

fn node_row((id, usage): &(u64, NodeUsage)) -> [String; 9] {
    let [records, bytes_in, bytes_out] = rates(usage.throughput);
    let latency = |seconds: Option<f64>| seconds.map_or("-".to_owned(), format_seconds);
    [
        id.to_string(),
        records,
        bytes_in,
        bytes_out,
        latency(usage.produce_p99_seconds),
        latency(usage.sync_p99_seconds),
        format!("{:.0}%", 100.0 * usage.processor_cores),
        format_bytes(usage.memory_bytes as f64),
        format_bytes(usage.disk_free_bytes as f64),
    ]
}

fn topic_row(topic: &TopicStatistics, owner: &OwnerColumn<'_>) -> [String; 6] {
    let [records, bytes_in, bytes_out] = rates(topic.throughput);
    let size = format_bytes(topic.size_bytes as f64);
    [
        topic.topic.clone(),
        records,
        bytes_in,
        bytes_out,
        size,
        owner.cell(&topic.topic),
    ]
}

fn group_row(
    group: &GroupStatistics,
    details: GroupDetails,
    previous: &Statistics,
    owner: &OwnerColumn<'_>,
) -> [String; 10] {
    let mut known = previous.groups.iter();
    let before = known
        .find(|it| (&it.group, &it.topic, it.queue) == (&group.group, &group.topic, group.queue));
    let is_complete = details.unmeasured_partitions == 0;
    let bound = if is_complete { "" } else { ">=" };
    let trend = match before.filter(|_| is_complete) {
        Some(before) if group.lag > before.lag => " ↑",
        Some(before) if group.lag < before.lag => " ↓",
        _ => "",
    };
    let of_queue = |count: u64| match group.queue {
        true => format!("{bound}{count}"),
        false => "-".to_owned(),
    };
    [
        // The name can contain control characters.
        group.group.escape_debug().to_string(),
        group.topic.clone(),
        format!("{bound}{}{trend}", group.lag),
        format!("{bound}{}", format_seconds(group.lag_seconds)),
        format!("{:.0}", group.consumed_per_second),
        of_queue(group.delayed),
        of_queue(group.dead_letters),
        of_queue(details.unsent_dead_letters),
        details.lost.to_string(),
        owner.group_cell((&group.topic, &group.group)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_backlogs_come_first_with_their_trend() {
        let statistics = |groups: &[(&str, u64, f64)]| {
            let groups = groups
                .iter()
                .map(|&(group, lag, lag_seconds)| GroupStatistics {
                    group: group.to_owned(),
                    topic: "t".to_owned(),
                    lag,
                    lag_seconds,
                    ..GroupStatistics::default()
                });
            Statistics {
                groups: groups.collect(),
                missing_nodes: vec![2],
                ..Statistics::default()
            }
        };
        let previous = statistics(&[("a", 100, 1.0), ("b", 1, 88.0)]);
        let mut current = Report::default();
        current.statistics = statistics(&[("a", 50, 0.25), ("b", 2, 90.0), ("c", 0, 0.0)]);
        for figures in &current.statistics.groups {
            let mut group = GroupReport::default();
            group.figures = figures.clone();
            current.groups.push(group);
        }
        let mut out = Vec::new();
        write_tables(&mut out, &current, &previous, &Owners::default(), 2).unwrap();
        let expected = "\
node 2 does not respond: its figures are missing
TOPIC  RECORDS/S  IN/S  OUT/S  SIZE

GROUP  TOPIC  LAG   AGE      CONSUMED/S  DELAYED  DEAD-LETTERS  UNSENT  LOST
b      t      2 ↑   1.5m     0           -        -             -       0
a      t      50 ↓  250.0ms  0           -        -             -       0
";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }
}

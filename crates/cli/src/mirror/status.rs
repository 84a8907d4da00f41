//! `quipu mirror status`.

use std::io::Write;

use anyhow::{Result, bail, ensure};
use clap::Args;
use quipu_client::operations::mirrors::{MirrorState, MirrorStatus};
use quipu_notation::mirrors::{self, Lag};
use serde_json::Value;

use crate::{connect::ConnectArgs, table, terminal::stdout, units, values};

#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    /// The name of the mirror [default: all mirrors]
    name: Option<String>,
    /// Show each partition with its offsets
    #[arg(long)]
    partitions: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(super) async fn run(args: &StatusArgs) -> Result<()> {
    let operations = args.connect.connect().await?.operations();
    let all = match &args.name {
        Some(name) => vec![operations.mirror(name).await?],
        None => operations.mirrors().await?,
    };
    let mut out = stdout();
    match (args.json, &all[..]) {
        (true, [one]) if args.name.is_some() => writeln!(out, "{}", mirrors::to_json(one))?,
        (true, _) => writeln!(
            out,
            "{}",
            all.iter().map(mirrors::to_json).collect::<Value>()
        )?,
        (false, []) => writeln!(
            out,
            "there are no mirrors: see `quipu mirror create --help`"
        )?,
        (false, [first, others @ ..]) => {
            print(&mut out, first, args.partitions)?;
            for mirror in others {
                writeln!(out)?;
                print(&mut out, mirror, args.partitions)?;
            }
        }
    }
    for topic in all.iter().flat_map(|it| &it.topics) {
        ensure!(
            topic.state() != MirrorState::Failed,
            "the copy of topic {} has stopped",
            topic.name
        );
        ensure!(
            topic.partitions.iter().all(|it| it.late_records == 0),
            "a producer has written to topic {} at the source after its promotion",
            topic.name
        );
    }
    let copied = all.iter().flat_map(|it| &it.topics);
    for topic in copied.filter(|it| it.state() == MirrorState::Mirroring) {
        ensure!(
            topic.partitions.iter().all(|it| it.leader > 0),
            "cannot check topic {}, because a leader has not reported its copy: try again, or see `quipu cluster status`",
            topic.name
        );
    }
    if let Some(mirror) = all.iter().find(|it| it.has_hidden_topics()) {
        let (name, cause) = (mirrors::name(mirror), MirrorStatus::HIDDEN_TOPICS);
        bail!("cannot check mirror {name}: {cause}");
    }
    match all.iter().find(|it| !it.problems.is_empty()) {
        Some(mirror) => bail!(
            "mirror {} does not follow all of its source",
            mirrors::name(mirror)
        ),
        None => Ok(()),
    }
}

fn print(out: &mut impl Write, mirror: &MirrorStatus, has_partitions: bool) -> Result<()> {
    let (name, source) = (mirrors::name(mirror), mirrors::source(mirror));
    writeln!(
        out,
        "mirror {name} of {source}: {}",
        mirrors::state(mirror.state())
    )?;
    if mirror.state() != MirrorState::Promoted {
        let [records, time] = cells(Lag::of_mirror(mirror));
        writeln!(out, "lag in records: {records}, in time: {time}")?;
    }
    if mirror.groups_copied_ms > 0 {
        let age_ms = values::now().get().saturating_sub(mirror.groups_copied_ms);
        let age = units::format_seconds((age_ms / 1000) as f64);
        writeln!(out, "groups: {}, copied {age} ago", mirror.groups.len())?;
    }
    writeln!(out)?;
    match has_partitions {
        true => print_partitions(out, mirror)?,
        false => print_topics(out, mirror)?,
    }
    for (word, lines) in [
        ("waiting", &mirror.waits_for),
        ("problem", &mirrors::findings(mirror)),
    ] {
        for line in lines {
            writeln!(out, "{word}: {}", table::escape(line))?;
        }
    }
    Ok(())
}

fn print_topics(out: &mut impl Write, mirror: &MirrorStatus) -> Result<()> {
    let rows = mirror.topics.iter().map(|topic| {
        let [records, time] = cells(Lag::of(&topic.partitions));
        let state = mirrors::state(topic.state()).to_owned();
        [
            topic.name.clone(),
            state,
            topic.partitions.len().to_string(),
            records,
            time,
        ]
    });
    let headings = ["TOPIC", "STATE", "PARTITIONS", "LAG", "BEHIND"];
    Ok(table::write(out, headings, &rows.collect::<Vec<_>>())?)
}

fn print_partitions(out: &mut impl Write, mirror: &MirrorStatus) -> Result<()> {
    let mut rows = Vec::new();
    for topic in &mirror.topics {
        rows.extend(topic.partitions.iter().map(|it| {
            let [records, time] = cells(Lag::of([it]));
            let end = number((it.leader > 0).then_some(it.end_offset));
            [
                format!("{}/{}", topic.name, it.partition),
                end,
                number(it.source_end_offset),
                records,
                time,
            ]
        }));
    }
    let headings = ["PARTITION", "END", "SOURCE END", "LAG", "BEHIND"];
    Ok(table::write(out, headings, &rows)?)
}

fn cells(lag: Lag) -> [String; 2] {
    [
        number(lag.known_records()),
        units::format_seconds(lag.seconds),
    ]
}

fn number(value: Option<u64>) -> String {
    value.map_or_else(|| "unknown".to_owned(), |it| it.to_string())
}

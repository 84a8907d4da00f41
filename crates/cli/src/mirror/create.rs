//! `quipu mirror create`: the plan, and the progress of the first copy.

use std::{collections::HashMap, io::Write, ops::Range};

use anyhow::{Result, ensure};
use clap::Args;
use quipu_client::operations::mirrors::{
    MirrorOptions, MirrorPlan, MirrorSpec, MirrorStart, MirrorState, MirrorStatus, PlannedTopic,
};
use quipu_notation::mirrors;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    source::{SourceArgs, parse_rate},
    watch::{self, Pending},
};
use crate::{
    connect::ConnectArgs,
    existing::{self, IfNotExists},
    table,
    terminal::stdout,
    units, values,
};

#[derive(Debug, Args)]
pub(super) struct CreateArgs {
    /// The name of the mirror
    #[arg(requires = "source")]
    name: String,
    /// Copy the topics whose whole names match this regular expression, also future ones
    #[arg(long, value_name = "REGEX", default_value = ".*")]
    topics: String,
    /// Leave out the topics that match
    #[arg(long, value_name = "REGEX")]
    exclude_topics: Option<String>,
    /// Copy the offsets of the groups that match. '' matches none
    #[arg(long, value_name = "REGEX", default_value = ".*")]
    groups: String,
    /// Begin at `end`, or at a time such as 2027-01-31T12:00:00Z. Compacted topics are copied whole
    #[arg(long, value_name = "TIME", value_parser = parse_start)]
    from: Option<MirrorStart>,
    /// Copy the ACLs too
    #[arg(long)]
    acls: bool,
    /// Delete records by this cluster's retention settings, and not when the source deletes them
    #[arg(long)]
    own_retention: bool,
    /// Continue if the source has deleted records before they were copied
    #[arg(long)]
    skip_deleted: bool,
    /// The most bytes per second for the whole mirror, such as 50MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_rate, default_value = "none")]
    rate: u64,
    /// Check the source, print what would be copied, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not wait for the first copy
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    existing: IfNotExists,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl CreateArgs {
    fn spec(&self) -> Result<MirrorSpec> {
        Ok(MirrorSpec {
            name: self.name.clone(),
            source: self.source.read()?,
            topics: self.topics.clone(),
            excluded_topics: self.exclude_topics.clone().unwrap_or_default(),
            groups: self.groups.clone(),
            copies_acls: self.acls,
            own_retention: self.own_retention,
            skips_deleted: self.skip_deleted,
            bytes_per_second: self.rate,
        })
    }

    fn say(&self, line: &str) -> Result<()> {
        if !self.json {
            writeln!(stdout(), "{line}")?;
        }
        Ok(())
    }
}

fn parse_start(text: &str) -> Result<MirrorStart, String> {
    match text {
        "end" | "latest" => Ok(MirrorStart::AtEnd(true)),
        _ => Ok(MirrorStart::AtTimeMs(values::parse_timestamp(text)?.get())),
    }
}

pub(super) async fn run(args: &CreateArgs) -> Result<()> {
    let (name, spec) = (&args.name, args.spec()?);
    let operations = args.connect.connect().await?.operations();
    if args.existing.keeps
        && operations
            .mirrors()
            .await?
            .iter()
            .any(|it| mirrors::name(it) == name)
    {
        let json = args.json.then(|| json!({"name": name, "created": false}));
        return existing::report_as(&format_args!("mirror {name}"), json);
    }
    let options = MirrorOptions {
        access: Some(args.source.access()),
        start: args.from,
    };
    let plan = match args.dry_run {
        true => operations.plan_mirror(spec, options).await?,
        false => operations.create_mirror(spec, options).await?,
    };
    match args.json {
        true => writeln!(stdout(), "{}", plan_json(args, &plan))?,
        false => print_plan(&plan)?,
    }
    if args.dry_run {
        ensure!(
            plan.topics.iter().all(|it| it.refusal.is_empty()),
            "some topics cannot be copied: remove the causes, or use --exclude-topics"
        );
        return args.say("nothing was changed");
    }
    args.say(&format!(
        "created mirror {name}: the cluster copies, also after this command has ended"
    ))?;
    if args.no_wait {
        return Ok(());
    }
    let mut copy = FirstCopy::new(&plan);
    let remains = format!("the cluster continues: see `quipu mirror status {name}`");
    let copying = async {
        let limit = (args.connect.timeout, &*remains);
        let pending = &mut |it: &MirrorStatus| copy.pending(it);
        watch::until_done(&operations, name, limit, pending)
            .await
            .map(drop)
    };
    watch::interruptible(copying, &remains).await?;
    let records = copy.planned_records();
    args.say(&format!(
        "copied {records} records: the first copy is complete, and the mirror follows the source"
    ))
}

fn print_plan(plan: &MirrorPlan) -> Result<()> {
    let size = |bytes: Option<f64>| bytes.map_or_else(|| "unknown".to_owned(), units::format_bytes);
    let bytes = |topic: &PlannedTopic| topic.bytes.map(|it| it as f64);
    let rows = plan.topics.iter().map(|topic| {
        [
            topic.name.clone(),
            topic.partitions.to_string(),
            topic.records.to_string(),
            size(bytes(topic)),
            match topic.refusal.as_str() {
                "" => topic.omitted_settings.join(" "),
                refusal => format!("the whole topic: {refusal}"),
            },
        ]
    });
    let mut out = stdout();
    let headings = ["TOPIC", "PARTITIONS", "RECORDS", "SIZE", "NOT COPIED"];
    table::write(&mut out, headings, &rows.collect::<Vec<_>>())?;
    let total = plan
        .topics
        .iter()
        .try_fold(0.0, |sum, it| Some(sum + bytes(it)?));
    let (topics, groups) = (plan.topics.len(), plan.groups.len());
    writeln!(
        out,
        "\ntopics: {topics}, groups: {groups}, size of one replica: {}",
        size(total)
    )?;
    for note in &plan.notes {
        writeln!(out, "note: {}", table::escape(note))?;
    }
    Ok(())
}

fn plan_json(args: &CreateArgs, plan: &MirrorPlan) -> Value {
    let topics = plan.topics.iter().map(|topic| {
        json!({
            "name": topic.name,
            "partitions": topic.partitions,
            "records": topic.records,
            "bytes": topic.bytes,
            "omitted_settings": topic.omitted_settings,
            "refusal": Some(&topic.refusal).filter(|it| !it.is_empty()),
        })
    });
    json!({
        "name": args.name,
        "created": !args.dry_run,
        "source_cluster_id": plan.source_cluster_id,
        "topics": topics.collect::<Value>(),
        "groups": plan.groups,
        "notes": plan.notes,
    })
}

/// A busy source is always ahead, so the first copy ends at the offsets that were first seen.
struct FirstCopy<'a> {
    planned: HashMap<&'a str, &'a PlannedTopic>,
    goals: HashMap<(&'a str, u32), Range<u64>>,
    started: Instant,
}

impl<'a> FirstCopy<'a> {
    fn new(plan: &'a MirrorPlan) -> Self {
        Self {
            planned: plan.topics.iter().map(|it| (&*it.name, it)).collect(),
            goals: HashMap::new(),
            started: Instant::now(),
        }
    }

    fn pending(&mut self, status: &MirrorStatus) -> Result<Option<Pending>> {
        let causes = mirrors::findings(status);
        ensure!(
            status.state() != MirrorState::Failed,
            "a partition has stopped, and the others continue: {}",
            table::escape(&causes.join("; "))
        );
        let mut unfinished: u32 = self.planned.values().map(|it| it.partitions).sum();
        let mut copied = 0.0;
        for topic in &status.topics {
            let Some(&planned) = self.planned.get(&*topic.name) else {
                continue;
            };
            for it in topic.partitions.iter().take(planned.partitions as usize) {
                let Some(end) = it.source_end_offset else {
                    continue;
                };
                let goal = self
                    .goals
                    .entry((&planned.name, it.partition))
                    // A copy that begins at a time has nothing to do for the offsets before it.
                    .or_insert(
                        it.source_start_offset
                            .max(end.saturating_sub(planned.records))..end,
                    );
                copied += it.end_offset.min(goal.end).saturating_sub(goal.start) as f64;
                unfinished -= u32::from(it.end_offset >= goal.end);
            }
        }
        if unfinished == 0 {
            return Ok(None);
        }
        ensure!(
            !matches!(status.state(), MirrorState::Paused | MirrorState::Promoted),
            "the mirror was {} before its first copy was complete",
            mirrors::state(status.state())
        );
        let progress = self.describe(copied);
        Ok(Some(Pending { progress, causes }))
    }

    fn planned_records(&self) -> f64 {
        self.planned.values().map(|it| it.records as f64).sum()
    }

    fn describe(&self, copied: f64) -> String {
        let total = self.planned_records().max(copied);
        if copied == 0.0 {
            return format!("copied 0 of {total} records");
        }
        let percent = (100.0 * copied / total).floor();
        let left = self.started.elapsed().as_secs_f64() * (total - copied) / copied;
        let left = units::format_seconds(left.ceil());
        format!("copied {copied} of {total} records ({percent}%), about {left} left")
    }
}

#[cfg(test)]
mod tests {
    use quipu_client::operations::mirrors::{MirroredPartitionStatus, MirroredTopicStatus};

    use super::*;

    fn status(end_offset: u64, source_end_offset: Option<u64>) -> MirrorStatus {
        let mut status = MirrorStatus::default();
        status.topics.push(MirroredTopicStatus {
            partitions: vec![MirroredPartitionStatus {
                end_offset,
                source_start_offset: 100,
                source_end_offset,
                ..MirroredPartitionStatus::default()
            }],
            ..MirroredTopicStatus::default()
        });
        status
    }

    #[test]
    fn the_first_copy_ends_although_the_source_stays_ahead() {
        let mut plan = MirrorPlan::default();
        plan.topics.push(PlannedTopic {
            partitions: 1,
            records: 200,
            ..PlannedTopic::default()
        });
        let mut copy = FirstCopy::new(&plan);
        let mut progress =
            |status: MirrorStatus| copy.pending(&status).unwrap().map(|it| it.progress);
        assert!(progress(MirrorStatus::default()).is_some());
        assert_eq!(
            progress(status(0, None)).unwrap(),
            "copied 0 of 200 records"
        );
        assert!(
            progress(status(150, Some(300)))
                .unwrap()
                .starts_with("copied 50 of 200 records (25%)")
        );
        assert_eq!(progress(status(300, Some(900))), None);
    }
}

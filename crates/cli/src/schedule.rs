//! `quipu schedule`.

use std::{io::Write, time::Duration};

use anyhow::{Result, ensure};
use clap::{ArgGroup, Args, Subcommand};
use quipu_client::{Cron, OneTimeSchedule, Record, Scheduler, TimestampMs};
use quipu_storage::io::{Clock, SystemClock};
use serde_json::{Value, json};

use crate::{
    confirm::name_cluster,
    connect::ConnectArgs,
    dlq::printable,
    existing::{self, IfNotExists},
    table,
    terminal::stdout,
    units::parse_duration,
    values::{parse_pair, parse_timestamp},
};

#[derive(Debug, Args)]
pub(crate) struct ScheduleArgs {
    #[command(subcommand)]
    command: ScheduleCommand,
}

#[derive(Debug, Subcommand)]
enum ScheduleCommand {
    /// Store a record that the cluster appends to a topic later, once or periodically
    Create(CreateArgs),
    /// List the schedules of a topic
    #[command(
        after_help = "Examples:\n  quipu schedule list jobs\n  quipu schedule list jobs --once --json"
    )]
    List {
        /// The topic
        topic: String,
        /// List all one-time schedules, and no periodic ones
        #[arg(long)]
        once: bool,
        /// Print JSON: an array of the periodic schedules, or with --once one object on each line
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Delete a periodic schedule, or a one-time schedule that is not due yet
    #[command(after_help = "Examples:\n  quipu schedule delete jobs nightly")]
    Delete {
        /// The topic
        topic: String,
        /// The name or the id of the schedule
        name: String,
        #[command(flatten)]
        connect: ConnectArgs,
    },
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("when").required(true), after_help = "\
Examples:
  quipu schedule create jobs 'remind ada' --delay 30d
  quipu schedule create jobs 'open the sale' --at 2027-01-01T09:00:00Z
  quipu schedule create jobs 'make a backup' --cron '0 3 * * *' --name nightly")]
struct CreateArgs {
    /// The topic
    topic: String,
    /// The value of the record
    value: String,
    /// The key of the record
    #[arg(long)]
    key: Option<String>,
    /// Add a header to the record. Can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair)]
    header: Vec<(String, String)>,
    /// Publish the record once, after this time
    #[arg(long, group = "when", value_name = "TIME", value_parser = parse_duration)]
    delay: Option<Duration>,
    /// Publish the record once, at this time
    #[arg(long, group = "when", value_name = "TIME", value_parser = parse_timestamp)]
    at: Option<TimestampMs>,
    /// Publish the record periodically: five fields, or six with leading seconds, in UTC
    #[arg(long, group = "when", value_name = "EXPRESSION", requires = "name")]
    cron: Option<String>,
    /// The name of the periodic schedule
    #[arg(long, conflicts_with_all = ["delay", "at"])]
    name: Option<String>,
    #[command(flatten)]
    existing: IfNotExists,
    /// Replace the topic's schedule with the same name
    #[arg(long, requires = "name", conflicts_with = "if_not_exists")]
    replace: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) async fn run(args: ScheduleArgs) -> Result<()> {
    match args.command {
        ScheduleCommand::Create(args) => create(args).await,
        ScheduleCommand::List {
            topic,
            once,
            json,
            connect,
        } => {
            let (client, topic) = connect.connect_to(&topic).await?;
            let scheduler = Scheduler::new(&client);
            if once {
                return list_one_time(&scheduler, &topic, json).await;
            }
            print(scheduler.list(&topic).await?, json)?;
            match json {
                true => Ok(()),
                false => preview_one_time(&scheduler, &topic).await,
            }
        }
        ScheduleCommand::Delete {
            topic,
            name,
            connect,
        } => {
            let (client, topic) = connect.connect_to(&topic).await?;
            let scheduler = Scheduler::new(&client);
            name_cluster();
            ensure!(
                scheduler.delete(&topic, &name).await?,
                "topic {topic} has no schedule {name:?}, or it is due: quipu schedule list shows its schedules"
            );
            Ok(writeln!(stdout(), "deleted schedule {name}")?)
        }
    }
}

async fn create(args: CreateArgs) -> Result<()> {
    let (client, topic) = args.connect.connect_to(&args.topic).await?;
    let scheduler = Scheduler::new(&client);
    // Without a name, a second run would publish the record twice.
    ensure!(
        !args.existing.keeps || args.name.is_some(),
        "--if-not-exists needs --cron and --name, because only a periodic schedule has a name"
    );
    if let Some(name) = args.name.as_ref().filter(|_| !args.replace)
        && (scheduler.list(&topic).await?.iter()).any(|it| it.name == *name)
    {
        ensure!(
            args.existing.keeps,
            "topic {topic} has a schedule {name:?}, so nothing was changed: give another --name, --if-not-exists or --replace"
        );
        return existing::report(&format_args!("schedule {name}"));
    }
    let headers: Vec<_> = args
        .header
        .iter()
        .map(|(name, value)| (name.as_str(), Some(value.as_bytes())))
        .collect();
    let mut record = Record::new(&topic).value(args.value).headers(&headers);
    if let Some(key) = args.key {
        record = record.key(key);
    }
    if let Some((name, cron)) = args.name.zip(args.cron) {
        scheduler.send_periodically(record, &name, &cron).await?;
    } else {
        let delayed = SystemClock::default()
            .now()
            .plus(args.delay.unwrap_or_default());
        let id = scheduler
            .create_one_time(record, args.at.unwrap_or(delayed))
            .await?;
        // Scripts rely on the one line of the standard output.
        eprintln!("id: {}", table::escape(&id));
    }
    Ok(writeln!(
        stdout(),
        "scheduled a record for {}",
        table::escape(&args.topic)
    )?)
}

fn print(schedules: Vec<Cron>, json: bool) -> Result<()> {
    let schedules = schedules.into_iter();
    if json {
        let objects = schedules.map(|it| json!({"name": it.name, "cron": it.expression}));
        return Ok(writeln!(stdout(), "{}", objects.collect::<Value>())?);
    }
    let rows: Vec<_> = schedules.map(|it| [it.name, it.expression]).collect();
    Ok(table::write(&mut stdout(), ["NAME", "CRON"], &rows)?)
}

/// Prints the first one-time schedules. A topic can have millions.
async fn preview_one_time(scheduler: &Scheduler, topic: &str) -> Result<()> {
    let page = scheduler.list_one_time(topic, None).await?;
    if let Some(last) = page.last() {
        writeln!(stdout())?;
        write_one_time(&page)?;
        if !scheduler
            .list_one_time(topic, Some(&last.id))
            .await?
            .is_empty()
        {
            writeln!(stdout(), "There are more: use --once")?;
        }
    }
    Ok(())
}

async fn list_one_time(scheduler: &Scheduler, topic: &str, json: bool) -> Result<()> {
    let mut page = scheduler.list_one_time(topic, None).await?;
    if page.is_empty() {
        eprintln!("no one-time schedules");
    }
    while let Some(last) = page.last().map(|it| it.id.clone()) {
        match json {
            true => page.iter().try_for_each(write_json)?,
            false => write_one_time(&page)?,
        }
        page = scheduler.list_one_time(topic, Some(&last)).await?;
    }
    Ok(())
}

fn write_one_time(schedules: &[OneTimeSchedule]) -> Result<()> {
    let text = |bytes: Option<&[u8]>| bytes.map_or_else(|| "-".to_owned(), |it| printable(it, 40));
    let row = |it: &OneTimeSchedule| {
        [
            it.id.clone(),
            it.at
                .to_rfc3339()
                .unwrap_or_else(|| it.at.get().to_string()),
            text(it.record.as_ref().and_then(|it| it.key.as_deref())),
            text(it.record.as_ref().and_then(|it| it.value.as_deref())),
        ]
    };
    let rows: Vec<_> = schedules.iter().map(row).collect();
    Ok(table::write(
        &mut stdout(),
        ["ID", "TIME", "KEY", "VALUE"],
        &rows,
    )?)
}

/// Prints the record in the format of `quipu consume`, with the id and the time for its position.
fn write_json(schedule: &OneTimeSchedule) -> Result<()> {
    let mut fields = serde_json::Map::new();
    if let Some(record) = &schedule.record {
        let mut text = Vec::new();
        crate::json::write(&mut text, "", 0, record)?;
        fields = serde_json::from_slice(&text)?;
        fields.retain(|name, _| !["topic", "partition", "offset"].contains(&name.as_str()));
    }
    fields.insert("id".to_owned(), schedule.id.as_str().into());
    fields.insert("at".to_owned(), schedule.at.get().into());
    Ok(writeln!(stdout(), "{}", Value::Object(fields))?)
}

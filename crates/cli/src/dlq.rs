//! `quipu dlq`.

use std::{io::Write, time::Duration};

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use quipu_client::{
    Client, DeadLetter, DeadLetterFilter, DeadLetterQueue, Error, ErrorReason, Offset, Queue,
    QueueName, StoredRecord, TimestampMs, dead_letter_topic,
};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{confirm::ConfirmArgs, connect::ConnectArgs, json, progress, table, terminal::stdout};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(crate) struct DlqArgs {
    #[command(subcommand)]
    command: DlqCommand,
}

#[derive(Debug, Subcommand)]
enum DlqCommand {
    /// List dead-letter records and why they failed
    #[command(after_help = "\
Examples:
  quipu dlq list jobs
  quipu dlq list orders --group billing
  quipu dlq list orders --group billing --key ada --all --json
  quipu dlq list orders.billing.dead")]
    List {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        filter: Filter,
        /// Include records that were sent back or discarded
        #[arg(long)]
        all: bool,
        /// List at most N records
        #[arg(long, default_value_t = 100, value_name = "N")]
        limit: usize,
        /// Print one JSON object on each line
        #[arg(long)]
        json: bool,
    },
    /// Show a dead-letter record with its headers, its value and its failure
    #[command(after_help = "\
Examples:
  quipu dlq show orders --group billing --partition 0 --offset 7")]
    Show {
        #[command(flatten)]
        source: Source,
        /// The partition of the dead-letter topic
        #[arg(long, value_name = "P")]
        partition: u32,
        /// The offset in the dead-letter topic
        #[arg(long, value_name = "OFFSET")]
        offset: u64,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Send dead-letter records back to the queue that they came from. Records that were sent back
    /// before are skipped. If the command is interrupted, run it again
    #[command(after_help = "\
Examples:
  quipu dlq redrive orders --group billing
  quipu dlq redrive orders --group billing --partition 0 --from 5 --to 9
  quipu dlq redrive orders --group billing --key ada")]
    Redrive {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        filter: Filter,
    },
    /// Discard dead-letter records. They are no longer counted, listed or sent back. The
    /// dead-letter topic keeps them until its retention ends
    #[command(after_help = "\
Examples:
  quipu dlq discard jobs
  quipu dlq discard orders --group billing --partition 0 --from 5 --to 6")]
    Discard {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        filter: Filter,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(Debug, Args)]
struct Source {
    /// The topic of the queue. Without --group, it can also be a dead-letter topic
    topic: String,
    /// The group of the queue [default: the name of the topic]
    #[arg(long, short, value_name = "GROUP")]
    group: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl Source {
    /// Returns the dead-letter topic, and the queue if the arguments name one.
    ///
    /// # Errors
    /// Returns an error if the given topic does not exist, or has neither a queue nor dead letters.
    async fn resolve(&self, client: &Client) -> Result<(String, Option<QueueName>)> {
        let topic = client.operations().resolve_topic(&self.topic).await?;
        client.admin().describe_topic(&topic).await?;
        let first = match self.group {
            None => first_record(client, &topic).await?,
            Some(_) => None,
        };
        // Any producer can write these headers, so they are only a hint at the queue to ask.
        let claimed = first.as_ref().and_then(|it| it.failure.as_ref());
        if let Some(origin) = claimed {
            let queue = Queue::with_group(client, &origin.topic, &origin.group);
            if matches!(queue.dead_letter_topic().await, Ok(Some(name)) if name == topic) {
                return Ok((topic, None));
            }
        }
        let group = self.group.as_ref().unwrap_or(&topic);
        let group = client.operations().resolve_group(&topic, group).await?;
        let queue = Queue::with_group(client, &topic, &group);
        let letters = match queue.dead_letter_topic().await {
            Ok(Some(letters)) => letters,
            Ok(None) => bail!(
                "group {group:?} drops its dead letters: keep them with quipu queue create --dead-letter-topic"
            ),
            // The topic is no queue. A redrive checks the origin of each of its records.
            Err(error) if claimed.is_some() && !error.is_retryable() => return Ok((topic, None)),
            // Dead letters outlast their queue.
            Err(error) if error.is_unknown_resource() => {
                let letters = dead_letter_topic(&topic, &group)?;
                if !exists(client, &letters).await? {
                    ensure!(
                        first.is_none(),
                        "topic {topic:?} holds no dead letters: give the group that failed with --group"
                    );
                    eprintln!("warning: topic {topic:?} has no queue with the group {group:?}");
                }
                letters
            }
            Err(error) => return Err(error.into()),
        };
        Ok((letters, Some(QueueName { topic, group })))
    }
}

/// Returns `None` if the topic is empty or the user may not read it. The dead letters of a queue
/// need no right to read the queue itself.
async fn first_record(client: &Client, topic: &str) -> Result<Option<DeadLetter>> {
    let everything = DeadLetterFilter {
        include_redriven: true,
        ..DeadLetterFilter::default()
    };
    match read(&DeadLetterQueue::new(client, topic), &everything, 1).await {
        Ok((mut records, _)) => Ok(records.pop()),
        Err(error) if error.downcast_ref().is_some_and(Error::is_forbidden) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns `false` also if the user may not describe the queue.
pub(crate) async fn is_queue(client: &Client, topic: &str, group: &str) -> bool {
    let queue = Queue::with_group(client, topic, group);
    queue.dead_letter_topic().await.is_ok()
}

async fn exists(client: &Client, topic: &str) -> Result<bool> {
    match client.admin().describe_topic(topic).await {
        Ok(_) => Ok(true),
        Err(error) if error.is(ErrorReason::UnknownTopic) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[derive(Debug, Args)]
struct Filter {
    /// Only records of this partition of the dead-letter topic
    #[arg(long, value_name = "P")]
    partition: Option<u32>,
    /// Only records from this offset on
    #[arg(long, value_name = "OFFSET")]
    from: Option<u64>,
    /// Only records before this offset
    #[arg(long, value_name = "OFFSET")]
    to: Option<u64>,
    /// Only records with this key
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
}

impl Filter {
    fn letters(self, queue: Option<QueueName>, redriven: bool) -> Result<DeadLetterFilter> {
        ensure!(
            self.to.is_none_or(|to| self.from.unwrap_or(0) < to),
            "the range is empty: --to is the offset after the last record"
        );
        Ok(DeadLetterFilter {
            queue,
            partition: self.partition,
            from: self.from.map(Offset::new),
            to: self.to.map(Offset::new),
            key: self.key.map(Into::into),
            include_redriven: redriven,
        })
    }
}

pub(crate) async fn run(args: DlqArgs) -> Result<()> {
    let (DlqCommand::List { source, .. }
    | DlqCommand::Show { source, .. }
    | DlqCommand::Redrive { source, .. }
    | DlqCommand::Discard { source, .. }) = &args.command;
    let client = source.connect.connect().await?;
    let (topic, queue) = source.resolve(&client).await?;
    if !exists(&client, &topic).await? {
        eprintln!("no dead letters");
        return Ok(());
    }
    let letters = DeadLetterQueue::new(&client, &topic);
    if is_queue(&client, &topic, &topic).await
        && !letters.follows_sqs_queue().await.unwrap_or(false)
    {
        eprintln!(
            "warning: {topic:?} is also a queue. This command does not see which messages its consumers have deleted, and they still receive those that it discards or sends back"
        );
    }
    match args.command {
        DlqCommand::List {
            filter,
            all,
            limit,
            json,
            ..
        } => list(&letters, &filter.letters(queue, all)?, limit, json).await,
        DlqCommand::Show {
            partition,
            offset,
            json,
            ..
        } => show(&letters, partition, offset, json).await,
        DlqCommand::Redrive { filter, .. } => {
            redrive(&letters, &filter.letters(queue, false)?).await
        }
        DlqCommand::Discard {
            filter, confirm, ..
        } => {
            let filter = filter.letters(queue, false)?;
            let (plan, mut count) = (letters.plan(&filter).await?, 0);
            confirm.ask_for(&plan)?;
            for filter in letters.planned(&filter, &plan).await? {
                count += with_progress(&letters, letters.discard(&filter)).await?;
            }
            Ok(writeln!(stdout(), "discarded: {count}")?)
        }
    }
}

async fn with_progress<T>(
    letters: &DeadLetterQueue,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T> {
    let mut work = Box::pin(work);
    loop {
        if let Ok(result) = timeout(PROGRESS_INTERVAL, &mut work).await {
            progress::show("")?;
            return Ok(result?);
        }
        let now = letters.progress();
        let bar = progress::bar(now.read, now.total);
        progress::show(&format!("{bar} {} dead letters", now.handled))?;
    }
}

/// Reads up to `limit` dead letters. The second value is `true` if there are more.
async fn read(
    letters: &DeadLetterQueue,
    filter: &DeadLetterFilter,
    limit: usize,
) -> Result<(Vec<DeadLetter>, bool)> {
    let (mut found, mut more) = (Vec::new(), false);
    let visit = |letter| {
        more = found.len() == limit;
        if !more {
            found.push(letter);
        }
        !more
    };
    letters.read(filter, visit).await?;
    Ok((found, more))
}

async fn list(
    letters: &DeadLetterQueue,
    filter: &DeadLetterFilter,
    limit: usize,
    json: bool,
) -> Result<()> {
    let (found, more) = read(letters, filter, limit).await?;
    if found.is_empty() {
        eprintln!("no dead letters");
        return Ok(());
    }
    let mut out = stdout();
    if json {
        for letter in &found {
            writeln!(out, "{}", letter_json(letter)?)?;
        }
        return Ok(());
    }
    let rows: Vec<_> = found.iter().map(row).collect();
    let headings = [
        "PARTITION",
        "OFFSET",
        "FAILED",
        "ATTEMPTS",
        "FROM",
        "KEY",
        "CAUSE",
    ];
    table::write(&mut out, headings, &rows)?;
    if more {
        writeln!(out, "There are more: use --limit")?;
    }
    Ok(())
}

fn row(letter: &DeadLetter) -> [String; 7] {
    let failure = letter.failure.as_ref();
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let mark = if letter.redriven {
        " (sent back or discarded)"
    } else {
        ""
    };
    let cause = failure.map(|failure| printable(failure.cause.as_bytes(), 100));
    [
        letter.partition.to_string(),
        letter.offset.to_string(),
        or_dash(failure.and_then(|failure| failure.failed_at.to_rfc3339())),
        or_dash(failure.map(|failure| failure.attempts.to_string())),
        or_dash(failure.map(|t| format!("{}/{}/{}", t.topic, t.partition, t.offset))),
        or_dash(letter.key.as_ref().map(|key| printable(key, 32))),
        or_dash(cause) + mark,
    ]
}

/// Returns the first `max_chars` characters, escaped so that they cannot break the line or control
/// the terminal.
pub(crate) fn printable(bytes: &[u8], max_chars: usize) -> String {
    let text = String::from_utf8_lossy(bytes);
    let mut printable = String::new();
    for (at, c) in text.chars().enumerate() {
        match c {
            _ if at == max_chars => {
                printable.push('…');
                break;
            }
            c if c.is_control() || c == '\\' => printable.extend(c.escape_default()),
            c => printable.push(c),
        }
    }
    printable
}

async fn show(letters: &DeadLetterQueue, partition: u32, offset: u64, json: bool) -> Result<()> {
    let which = DeadLetterFilter {
        partition: Some(partition),
        from: Some(Offset::new(offset)),
        to: Some(Offset::new(offset.saturating_add(1))),
        key: None,
        queue: None,
        include_redriven: true,
    };
    let (found, _) = read(letters, &which, 1).await?;
    let Some(letter) = found.first() else {
        bail!(
            "there is no dead letter at offset {offset} of partition {partition}: quipu dlq list shows them"
        );
    };
    let mut out = stdout();
    if json {
        writeln!(out, "{}", letter_json(letter)?)?;
        return Ok(());
    }
    if let Some(failure) = &letter.failure {
        let time = |time: TimestampMs| time.to_rfc3339().unwrap_or_else(|| "-".to_owned());
        let from = format!("{}/{}/{}", failure.topic, failure.partition, failure.offset);
        for (name, value) in [
            ("from", from),
            ("group", failure.group.clone()),
            ("attempts", failure.attempts.to_string()),
            ("first failed", time(failure.first_failed_at)),
            ("failed", time(failure.failed_at)),
            ("cause", failure.cause.clone()),
            ("sent back", letter.redriven.to_string()),
        ] {
            writeln!(out, "{name:13} {}", printable(value.as_bytes(), usize::MAX))?;
        }
    }
    let bytes = |bytes: Option<&[u8]>| {
        bytes.map_or_else(|| "-".to_owned(), |bytes| printable(bytes, usize::MAX))
    };
    writeln!(out, "{:13} {}", "key", bytes(letter.key.as_deref()))?;
    for header in &letter.headers {
        let (name, value) = (bytes(Some(&header.key)), bytes(header.value.as_deref()));
        writeln!(out, "{:13} {name}: {value}", "header")?;
    }
    let value = match letter.value_omitted {
        true => "not in the dead-letter topic: read it from the original topic".to_owned(),
        false => bytes(letter.value.as_deref()),
    };
    writeln!(out, "{:13} {value}", "value")?;
    Ok(())
}

/// Returns the record in the format of `quipu consume`, together with its failure.
fn letter_json(letter: &DeadLetter) -> Result<Value> {
    let record = StoredRecord {
        offset: letter.offset,
        timestamp: letter.timestamp,
        key: letter.key.clone(),
        value: letter.value.clone(),
        headers: letter.headers.clone(),
    };
    let mut text = Vec::new();
    json::write(&mut text, "", letter.partition, &record)?;
    let mut object: Value = serde_json::from_slice(&text)?;
    if let Some(fields) = object.as_object_mut() {
        fields.remove("topic");
    }
    object["redriven"] = letter.redriven.into();
    object["value_left"] = letter.value_omitted.into();
    if let Some(failure) = &letter.failure {
        object["failure"] = json!({
            "topic": failure.topic.as_ref(),
            "partition": failure.partition,
            "offset": failure.offset.get(),
            "timestamp": failure.timestamp.get(),
            "group": failure.group,
            "attempts": failure.attempts,
            "first_failed_at": failure.first_failed_at.get(),
            "failed_at": failure.failed_at.get(),
            "cause": failure.cause,
        });
    }
    Ok(object)
}

async fn redrive(letters: &DeadLetterQueue, filter: &DeadLetterFilter) -> Result<()> {
    let redriven = with_progress(letters, letters.redrive(filter)).await?;
    let mut out = stdout();
    write!(out, "sent back: {}", redriven.sent)?;
    if redriven.skipped > 0 {
        write!(
            out,
            "; skipped: {}, whose value is not in the dead-letter topic, which no queue with this dead-letter topic wrote, or whose queue or topic was deleted since",
            redriven.skipped
        )?;
    }
    writeln!(out)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::printable;

    #[test]
    fn printable_text_has_no_control_characters() {
        assert_eq!(
            printable("it can't \"größer\"".as_bytes(), 100),
            "it can't \"größer\""
        );
        assert_eq!(printable(b"a\nb\x1b[0m\\", 100), "a\\nb\\u{1b}[0m\\\\");
        assert_eq!(printable(b"abcdef", 3), "abc…");
        assert_eq!(printable(b"abc", 3), "abc");
    }
}

//! The changes that the forms of the console can make.

use std::collections::HashMap;

use quipu_client::{NewTopic, Queue, QueueName, Schema, TimestampMs};
use quipu_model::{batch::Record, shell_word as word, units::parse_setting_value};
use quipu_notation::{
    deletion::{Before, Deletion},
    record_json::ParsedRecord,
};

use crate::{
    dead_letters::{self, LetterId},
    error::{Error, Result},
    offsets,
    params::Params,
    record_form::NewRecord,
    records,
    visit::Visit,
};

#[derive(Debug)]
pub(crate) enum Change {
    CreateTopic(NewTopic),
    /// Without a value, the setting returns to its default.
    AlterTopic {
        topic: String,
        name: String,
        value: Option<String>,
    },
    DeleteTopic {
        topic: String,
    },
    TransferLeader {
        topic: String,
        partition: u32,
        to: u64,
    },
    Produce {
        topic: String,
        new: Box<NewRecord>,
    },
    DeleteRecords {
        topic: String,
        partition: Option<u32>,
        /// As the visitor has typed it.
        before: String,
        deletion: Deletion,
    },
    RegisterSchema {
        subject: String,
        schema: Schema,
    },
    CopyRecord {
        topic: String,
        partition: u32,
        offset: u64,
        to: String,
    },
    ResetOffsets {
        group: String,
        topic: String,
        partition: Option<u32>,
        to: String,
    },
    DeleteGroup {
        group: String,
    },
    PurgeQueue(QueueName),
    Redrive(QueueName, Vec<LetterId>),
    Discard(QueueName, Vec<LetterId>),
    AbortTransaction {
        id: String,
        started_at: i64,
    },
    DrainNode(u64),
    Maintenance {
        node: u64,
        is_starting: bool,
    },
}

impl Change {
    /// Reads a form. Its field `action` selects the change.
    pub(crate) async fn from_form(visit: &Visit, form: &Params) -> Result<Self> {
        let (topic, group) = (
            form.require::<String>("topic"),
            form.require::<String>("group"),
        );
        let queue = || {
            Ok::<_, Error>(QueueName {
                topic: topic.clone()?,
                group: group.clone()?,
            })
        };
        Ok(match form.get("action").unwrap_or("") {
            "create-topic" => Self::CreateTopic(NewTopic {
                partitions: form.parse("partitions")?,
                ..NewTopic::new(topic?)
            }),
            "alter-topic" => {
                let name: String = form.require("name")?;
                let value = form.parse_with("value", |it| parse_setting_value(&name, it))?;
                Self::AlterTopic {
                    topic: topic?,
                    name,
                    value,
                }
            }
            "delete-topic" => Self::DeleteTopic { topic: topic? },
            "transfer-leader" => Self::TransferLeader {
                topic: topic?,
                partition: form.require("partition")?,
                to: form.require("to")?,
            },
            "produce" => {
                let topic = topic?;
                let new = Box::new(NewRecord::new(visit, &topic, form).await?);
                Self::Produce { topic, new }
            }
            "delete-records" => {
                let (topic, partition) = (topic?, form.parse("partition")?);
                let before: Before = form.require("before")?;
                let planned = Deletion::plan(&visit.admin(), &topic, partition, before).await?;
                let advice =
                    "an offset belongs to one partition: choose that, or use a time or latest";
                let deletion = planned.ok_or_else(|| Error::invalid(advice))?;
                let before = form.require("before")?;
                Self::DeleteRecords {
                    topic,
                    partition,
                    before,
                    deletion,
                }
            }
            "register-schema" => {
                let text = form.require::<String>("schema")?.replace("\r\n", "\n");
                let references = form.get("references").unwrap_or("").lines().map(str::trim);
                let references = references.filter(|it| !it.is_empty()).map(str::parse);
                let references: Vec<_> = references.collect::<Result<_, quipu_client::Error>>()?;
                Self::RegisterSchema {
                    subject: form.require::<String>("subject")?.trim().to_owned(),
                    schema: Schema::new(form.require("format")?, text).with_references(references),
                }
            }
            "copy" => Self::CopyRecord {
                topic: topic?,
                partition: form.require("partition")?,
                offset: form.require("offset")?,
                to: form.require("to")?,
            },
            "reset-offsets" => Self::ResetOffsets {
                group: group?,
                topic: topic?,
                partition: form.parse("partition")?,
                to: form.require("to")?,
            },
            "delete-group" => Self::DeleteGroup { group: group? },
            "purge-queue" => Self::PurgeQueue(queue()?),
            "redrive-all" => Self::Redrive(queue()?, Vec::new()),
            "discard-all" => Self::Discard(queue()?, Vec::new()),
            "redrive" | "discard" if form.get("letter").is_none() => {
                return Err(Error::invalid(
                    "no dead letter is selected: select at least one",
                ));
            }
            "redrive" => Self::Redrive(queue()?, LetterId::parse_all(form.all("letter"))?),
            "discard" => Self::Discard(queue()?, LetterId::parse_all(form.all("letter"))?),
            "abort-transaction" => Self::AbortTransaction {
                id: form.require("id")?,
                started_at: form.require("started_at")?,
            },
            "drain-node" => Self::DrainNode(form.require("node")?),
            action @ ("start-maintenance" | "end-maintenance") => Self::Maintenance {
                node: form.require("node")?,
                is_starting: action == "start-maintenance",
            },
            other => return Err(Error::invalid(format_args!("action {other:?} is unknown"))),
        })
    }

    /// The name that the visitor must type, if the change destroys data.
    pub(crate) fn name_to_confirm(&self) -> Option<&str> {
        match self {
            Self::DeleteTopic { topic } | Self::DeleteRecords { topic, .. } => Some(topic),
            Self::DeleteGroup { group } | Self::PurgeQueue(QueueName { group, .. }) => Some(group),
            Self::Discard(queue, selection) if selection.is_empty() => Some(&queue.group),
            _ => None,
        }
    }

    /// The topic whose records the change can delete or skip.
    pub(crate) fn topic_at_risk(&self) -> Option<&str> {
        match self {
            Self::AlterTopic { topic, .. }
            | Self::DeleteTopic { topic }
            | Self::DeleteRecords { topic, .. }
            | Self::ResetOffsets { topic, .. }
            | Self::PurgeQueue(QueueName { topic, .. })
            | Self::Discard(QueueName { topic, .. }, _) => Some(topic),
            _ => None,
        }
    }

    /// The shell commands that make the same change.
    pub(crate) fn command(&self) -> String {
        match self {
            Self::CreateTopic(NewTopic {
                name, partitions, ..
            }) => {
                let option = partitions.map(|count| format!(" --partitions {count}"));
                format!(
                    "quipu topic create {}{}",
                    word(name),
                    option.unwrap_or_default()
                )
            }
            Self::AlterTopic {
                topic,
                name,
                value: Some(value),
            } => {
                format!(
                    "quipu topic alter {} --config {}",
                    word(topic),
                    word(&format!("{name}={value}"))
                )
            }
            Self::AlterTopic { topic, name, .. } => {
                format!("quipu topic alter {} --reset {}", word(topic), word(name))
            }
            Self::DeleteTopic { topic } => format!("quipu topic delete {}", word(topic)),
            Self::TransferLeader {
                topic,
                partition,
                to,
            } => format!(
                "quipu cluster transfer-leader {} --partition {partition} --to {to}",
                word(topic)
            ),
            Self::Produce { topic, new } => new.command(topic),
            Self::DeleteRecords {
                topic,
                partition,
                before,
                ..
            } => {
                let (topic, partition) = (word(topic), partition_option(*partition));
                format!(
                    "quipu topic delete-records {topic}{partition} --before {}",
                    word(before)
                )
            }
            Self::RegisterSchema { subject, schema } => register_command(subject, schema),
            Self::CopyRecord {
                topic,
                partition,
                offset,
                to,
            } => format!(
                "quipu consume {} --partition {partition} --from {offset} --to {} --format json | quipu produce {} --format json",
                word(topic),
                offset.saturating_add(1),
                word(to)
            ),
            Self::ResetOffsets {
                group,
                topic,
                partition,
                to,
            } => format!(
                "quipu group reset-offsets {} --topic {}{} --to {}",
                word(group),
                word(topic),
                partition_option(*partition),
                word(to)
            ),
            Self::DeleteGroup { group } => format!("quipu group delete {}", word(group)),
            Self::PurgeQueue(queue) => format!("quipu queue purge {}", queue_words(queue)),
            Self::Redrive(queue, selection) => dlq_command("redrive", queue, selection),
            Self::Discard(queue, selection) => dlq_command("discard", queue, selection),
            Self::AbortTransaction { id, .. } => format!("quipu txn abort {}", word(id)),
            Self::DrainNode(node) => format!("quipu cluster decommission {node}"),
            Self::Maintenance {
                node,
                is_starting: true,
            } => format!("quipu cluster maintenance {node}"),
            Self::Maintenance { node, .. } => format!("quipu cluster maintenance {node} --end"),
        }
    }

    /// Makes the change, and returns a sentence about the result.
    pub(crate) async fn apply(&self, visit: &Visit) -> Result<String> {
        let (client, admin) = (visit.client(), visit.admin());
        match self {
            Self::CreateTopic(topic) => drop(admin.create_topic(topic.clone()).await?),
            Self::AlterTopic { topic, name, value } => {
                let (set, reset) = match value {
                    Some(value) => ([(name.clone(), value.clone())].into(), Vec::new()),
                    None => (HashMap::new(), vec![name.clone()]),
                };
                admin.alter_topic_config(topic, set, reset).await?;
            }
            Self::DeleteTopic { topic } => admin.delete_topic(topic).await?,
            Self::TransferLeader {
                topic,
                partition,
                to,
            } => admin.transfer_leader(topic, *partition, *to).await?,
            Self::Produce { topic, new } => return store(visit, topic, new.record.clone()).await,
            Self::DeleteRecords {
                topic, deletion, ..
            } => {
                for (done, (partition, first)) in deletion.0.iter().enumerate() {
                    match admin.delete_records(topic, *partition, *first).await {
                        Err(error) if done > 0 => return Err(Error::from(error).indefinite()),
                        deleted => deleted?,
                    };
                }
            }
            Self::RegisterSchema { subject, schema } => {
                let it = client.schemas().register(subject, schema).await?;
                return Ok(format!(
                    "The schema is version {}, with the id {}.",
                    it.version, it.id
                ));
            }
            Self::CopyRecord {
                topic,
                partition,
                offset,
                to,
            } => {
                let record = records::record_at(visit, topic, *partition, *offset).await?;
                if record.offset.get() != *offset {
                    return Err(Error::not_found("the record no longer exists"));
                }
                return store(visit, to, copy(record)).await;
            }
            Self::ResetOffsets {
                group,
                topic,
                partition,
                to,
            } => {
                let targets = offsets::resolve(visit, topic, *partition, to.parse()?).await?;
                offsets::commit(visit, group, topic, &targets).await?;
            }
            Self::DeleteGroup { group } => admin.delete_group(group).await?,
            Self::PurgeQueue(queue) => {
                Queue::with_group(client, &queue.topic, &queue.group)
                    .purge()
                    .await?
            }
            Self::Redrive(queue, selection) => {
                let summary = dead_letters::redrive(visit, queue, selection).await?;
                return Ok(match summary.skipped {
                    0 => format!("Sent back: {}.", summary.sent),
                    skipped => format!(
                        "Sent back: {}. Skipped: {skipped}, whose value is not in the dead-letter topic, or whose queue or topic was deleted since.",
                        summary.sent
                    ),
                });
            }
            Self::Discard(queue, selection) => {
                let count = dead_letters::discard(visit, queue, selection).await?;
                return Ok(format!("Discarded: {count}."));
            }
            Self::AbortTransaction { id, started_at } => {
                let current = client.transactions().describe(id).await?.started_at;
                if current != Some(TimestampMs::new(*started_at)) {
                    return Err(Error::not_found(
                        "nothing was aborted: the transaction has ended meanwhile",
                    ));
                }
                client.transactions().abort(id).await?;
            }
            Self::DrainNode(node) => admin.drain_node(*node).await?,
            Self::Maintenance { node, is_starting } => {
                client
                    .operations()
                    .set_maintenance(*node, *is_starting)
                    .await?
            }
        }
        Ok("The change is applied.".to_owned())
    }
}

async fn store(visit: &Visit, topic: &str, record: ParsedRecord) -> Result<String> {
    let stored = records::produce(visit, topic, &[record]).await?;
    let places = stored.iter().map(|stored| match stored.offset {
        Some(offset) => format!(
            "Stored in partition {} at offset {offset}.",
            stored.partition
        ),
        None => format!("Stored in partition {}.", stored.partition),
    });
    Ok(places.collect())
}

fn copy(record: Record) -> ParsedRecord {
    let headers = record.headers.iter();
    let headers = headers.map(|it| (it.key_str().to_owned(), it.value.clone().map(Vec::from)));
    ParsedRecord {
        partition: None,
        timestamp: Some(record.timestamp),
        headers: headers.collect(),
        key: record.key.map(Vec::from),
        value: record.value.map(Vec::from),
    }
}

fn partition_option(partition: Option<u32>) -> String {
    partition
        .map(|it| format!(" --partition {it}"))
        .unwrap_or_default()
}

fn register_command(subject: &str, schema: &Schema) -> String {
    let references = schema.references.iter().map(|it| {
        let version = it.version.map(|it| format!(":{it}")).unwrap_or_default();
        format!(
            " --reference {}",
            word(&format!("{}={}{version}", it.name, it.subject))
        )
    });
    format!(
        "printf %s {} | quipu schema register {} /dev/stdin --format {}{}",
        word(&schema.text),
        word(subject),
        schema.format.to_string().to_lowercase(),
        references.collect::<String>()
    )
}

fn dlq_command(verb: &str, queue: &QueueName, selection: &[LetterId]) -> String {
    let all = format!("quipu dlq {verb} {}", queue_words(queue));
    let is_next =
        |a: &LetterId, b: &LetterId| a.partition == b.partition && a.offset.plus(1) == b.offset;
    let commands = selection.chunk_by(is_next).map(|run| {
        let LetterId { partition, offset } = run[0];
        let end = offset.plus(run.len() as u64);
        format!("{all} --partition {partition} --from {offset} --to {end}")
    });
    let commands: Vec<_> = commands.collect();
    if commands.is_empty() {
        all
    } else {
        commands.join("\n")
    }
}

fn queue_words(queue: &QueueName) -> String {
    format!("{} --group {}", word(&queue.topic), word(&queue.group))
}

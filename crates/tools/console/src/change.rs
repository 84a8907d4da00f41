//! The changes that the forms of the console can make.

use std::collections::HashMap;

use quipu_client::{Applied, DeleteBefore, NewTopic, Plan, QueueName, Schema, TimestampMs};
use quipu_model::{ProducerId, batch::Record, partition_for_key, shell_word as word};
use quipu_notation::{deletion::parse_before, record_json::ParsedRecord};

use crate::{
    dead_letters::{self, LetterId, Selection},
    error::{Error, Result},
    offsets,
    params::Params,
    record_form::NewRecord,
    records::{self, Decoding, Encoded, Fit, Part},
    setting_text,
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
        first_kept: DeleteBefore,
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
    CancelDrain(u64),
    /// Removes a drained node from the cluster.
    FinishDrain(u64),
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
                let value = form.parse_with("value", |it| setting_text::parse(&name, it))?;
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
                let before: String = form.require("before")?;
                Self::DeleteRecords {
                    topic,
                    partition,
                    first_kept: parse_before(&before).map_err(Error::invalid)?,
                    before,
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
            "cancel-drain" => Self::CancelDrain(form.require("node")?),
            "finish-drain" => Self::FinishDrain(form.require("node")?),
            action @ ("start-maintenance" | "end-maintenance") => Self::Maintenance {
                node: form.require("node")?,
                is_starting: action == "start-maintenance",
            },
            other => return Err(Error::invalid(format_args!("action {other:?} is unknown"))),
        })
    }

    /// The name that the visitor must type, if the plan of the change has a loss.
    pub(crate) fn name_to_confirm(&self) -> Option<String> {
        match self {
            Self::AlterTopic { topic, .. }
            | Self::DeleteTopic { topic }
            | Self::DeleteRecords { topic, .. } => Some(topic.clone()),
            Self::DeleteGroup { group } | Self::PurgeQueue(QueueName { group, .. }) => {
                Some(group.clone())
            }
            Self::Discard(queue, selection) if selection.is_empty() => Some(queue.group.clone()),
            Self::Maintenance { node, .. } => Some(node.to_string()),
            _ => None,
        }
    }

    /// Returns what the change loses, or `None` if its kind loses nothing. With
    /// `takes_new_records`, a deletion also applies to a topic that is still written.
    pub(crate) async fn plan(
        &self,
        visit: &Visit,
        takes_new_records: bool,
    ) -> Result<Option<Plan>> {
        use quipu_client::Change as Losing;
        let change = match self {
            Self::AlterTopic { topic, name, value } => match value {
                Some(value) => {
                    Losing::alter_topic(topic, [(name.clone(), value.clone())].into(), Vec::new())
                }
                None => Losing::alter_topic(topic, HashMap::new(), vec![name.clone()]),
            },
            Self::DeleteTopic { topic } if takes_new_records => {
                Losing::delete_topic(topic).with_new_records()
            }
            Self::DeleteTopic { topic } => Losing::delete_topic(topic),
            Self::DeleteRecords {
                topic,
                partition,
                first_kept,
                ..
            } => Losing::delete_records(topic, *partition, *first_kept),
            Self::ResetOffsets {
                group,
                topic,
                partition,
                to,
            } => {
                let targets = offsets::resolve(visit, topic, *partition, to.parse()?).await?;
                Losing::reset_offsets(group, &offsets::of(topic, &targets))
            }
            Self::DeleteGroup { group } => Losing::delete_group(group),
            Self::PurgeQueue(queue) => Losing::purge_queue(queue.clone()),
            Self::Maintenance {
                node,
                is_starting: true,
            } => Losing::start_maintenance(*node),
            Self::Redrive(queue, selection) | Self::Discard(queue, selection)
                if selection.is_empty() =>
            {
                return dead_letters::plan(visit, queue).await.map(Some);
            }
            _ => return Ok(None),
        };
        Ok(Some(visit.client().plans().prepare(&change).await?))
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
            Self::DrainNode(node) | Self::FinishDrain(node) => {
                format!("quipu cluster decommission {node}")
            }
            Self::CancelDrain(node) => format!("quipu cluster decommission {node} --cancel"),
            Self::Maintenance {
                node,
                is_starting: true,
            } => format!("quipu cluster maintenance {node}"),
            Self::Maintenance { node, .. } => format!("quipu cluster maintenance {node} --end"),
        }
    }

    /// Makes the change, and returns a sentence about the result. `form` has what its review has
    /// added.
    pub(crate) async fn apply(&self, visit: &Visit, form: &Params) -> Result<String> {
        let plan: Option<Plan> = form.parse("plan")?;
        let (client, admin) = (visit.client(), visit.admin());
        match self {
            Self::CreateTopic(topic) => drop(admin.create_topic(topic.clone()).await?),
            Self::AlterTopic { .. }
            | Self::DeleteTopic { .. }
            | Self::DeleteRecords { .. }
            | Self::ResetOffsets { .. }
            | Self::DeleteGroup { .. }
            | Self::PurgeQueue(_)
            | Self::Maintenance {
                is_starting: true, ..
            } => {
                let Some(plan) = plan else {
                    // A missing right is the better answer.
                    self.plan(visit, false).await?;
                    return Err(Error::invalid(
                        "nothing was changed: review the change first",
                    ));
                };
                return Ok(self.result(client.plans().apply(&plan).await?));
            }
            Self::TransferLeader {
                topic,
                partition,
                to,
            } => admin.transfer_leader(topic, *partition, *to).await?,
            Self::Produce { topic, new } => {
                return store(visit, topic, new.record.clone(), form).await;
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
                let record = copy_of(visit, topic, *partition, *offset, to).await?;
                return store(visit, to, record, form).await;
            }
            Self::Redrive(queue, selection) => {
                let selection = Selection::new(selection, plan)?;
                let summary = dead_letters::redrive(visit, queue, &selection).await?;
                let skipped = match summary.skipped {
                    0 => String::new(),
                    skipped => format!(
                        " Skipped: {skipped}, whose value is not in the dead-letter topic, or whose queue or topic was deleted since."
                    ),
                };
                let earlier = earlier(
                    selection
                        .count()
                        .saturating_sub(summary.sent + summary.skipped),
                );
                return Ok(format!("Sent back: {}.{skipped}{earlier}", summary.sent));
            }
            Self::Discard(queue, selection) => {
                let selection = Selection::new(selection, plan)?;
                let count = dead_letters::discard(visit, queue, &selection).await?;
                return Ok(format!(
                    "Discarded: {count}.{}",
                    earlier(selection.count().saturating_sub(count))
                ));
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
            Self::CancelDrain(node) => client.operations().cancel_drain(*node).await?,
            Self::FinishDrain(node) => {
                admin.remove_node(*node).await?;
                return Ok(format!(
                    "Node {node} is removed from the cluster. Stop it, and do not use its id again."
                ));
            }
            Self::Maintenance { node, .. } => {
                client.operations().set_maintenance(*node, false).await?
            }
        }
        Ok("The change is applied.".to_owned())
    }

    fn result(&self, applied: Applied) -> String {
        let verb = match self {
            Self::DeleteTopic { .. } | Self::DeleteRecords { .. } => "Deleted",
            Self::PurgeQueue(_) => "Discarded",
            Self::ResetOffsets { .. } => "Skipped",
            _ => return "The change is applied.".to_owned(),
        };
        format!(
            "The change is applied. {verb}: {}.{}",
            applied.records,
            earlier(applied.earlier)
        )
    }
}

fn earlier(count: u64) -> String {
    match count {
        0 => String::new(),
        _ => format!(" Already done before this request, for example by a second click: {count}."),
    }
}

/// Returns a copy of a record, unless the consumers of the target could not decode it.
pub(crate) async fn copy_of(
    visit: &Visit,
    topic: &str,
    partition: u32,
    offset: u64,
    to: &str,
) -> Result<ParsedRecord> {
    let record = records::record_at(visit, topic, partition, offset).await?;
    if record.offset.get() != offset {
        return Err(Error::not_found("the record no longer exists"));
    }
    if record.value.is_some()
        && let Encoded::With(schema) = records::topic_schema(visit, to, Part::Value).await?
        && let Fit::Plain = Decoding::new(visit, topic).apply(&mut record.clone()).await
    {
        return Err(Error::invalid(format_args!(
            "nothing was stored: the value has no schema, but topic {to} expects one of the subject {}. Paste it into \"Produce a record\" of {to}, which encodes it",
            schema.subject
        )));
    }
    Ok(copy(record))
}

/// Stores the record of a form once, however often the form is sent. Its review has chosen a
/// producer id, with which the partition recognizes a repetition.
async fn store(visit: &Visit, topic: &str, parsed: ParsedRecord, form: &Params) -> Result<String> {
    let id = match form.parse("producer")? {
        Some(id) => ProducerId::new(id),
        None => visit.client().new_producer_id().await?,
    };
    let count = visit.admin().describe_topic(topic).await?.partitions.len() as u32;
    let partition = parsed.partition.unwrap_or_else(|| match &parsed.key {
        Some(key) => partition_for_key(key, count),
        None => (id.get().unsigned_abs() % u64::from(count.max(1))) as u32,
    });
    let headers = parsed.borrow_headers();
    let producer = (visit.client()).sequenced_producer(topic, partition, id);
    let record = records::borrow_record(topic, &parsed, &headers);
    let offset = producer.send(0, &[record]).await?.unwrap_or_default();
    Ok(format!(
        "Stored in partition {partition} at offset {offset}."
    ))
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

//! Transactions as tables and as JSON.

use std::io::Write;

use anyhow::Result;
use quipu_client::{OpenTransaction, TimestampMs, TransactionDescription, TransactionState};
use serde_json::{Value, json};

use crate::{table, terminal::stdout};

pub(super) fn state_name(state: TransactionState) -> &'static str {
    state.as_str_name().trim_start_matches("TRANSACTION_STATE_")
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn to_json(transaction: &TransactionDescription) -> Value {
    json!({
        "transactional_id": transaction.transactional_id,
        "state": state_name(transaction.state),
        "producer_id": transaction.producer.id.get(),
        "producer_epoch": transaction.producer.epoch.get(),
        "started_at": transaction.started_at.map(TimestampMs::get),
        "timeout_ms": transaction.timeout.as_millis(),
        "coordinator": transaction.coordinator,
    })
}

pub(super) fn list(transactions: &[TransactionDescription], json: bool) -> Result<()> {
    if json {
        let objects: Value = transactions.iter().map(to_json).collect();
        return Ok(writeln!(stdout(), "{objects}")?);
    }
    let row = |transaction: &TransactionDescription| {
        [
            // An id can contain control characters.
            transaction.transactional_id.escape_debug().to_string(),
            state_name(transaction.state).to_owned(),
            transaction.producer.id.to_string(),
            transaction.producer.epoch.to_string(),
            or_dash(transaction.started_at.and_then(|time| time.to_rfc3339())),
            format!("{:?}", transaction.timeout),
            or_dash(transaction.coordinator),
        ]
    };
    let rows: Vec<_> = transactions.iter().map(row).collect();
    let headings = [
        "ID",
        "STATE",
        "PRODUCER",
        "EPOCH",
        "STARTED",
        "TIMEOUT",
        "COORDINATOR",
    ];
    Ok(table::write(&mut stdout(), headings, &rows)?)
}

pub(super) fn description(transaction: &TransactionDescription, json: bool) -> Result<()> {
    let partitions = transaction.partitions.iter();
    if json {
        let mut object = to_json(transaction);
        object["partitions"] = partitions
            .map(|(topic, partition)| json!({"topic": topic, "partition": partition}))
            .collect();
        return Ok(writeln!(stdout(), "{object}")?);
    }
    list(std::slice::from_ref(transaction), false)?;
    let rows: Vec<_> = partitions
        .map(|(topic, partition)| [topic.clone(), partition.to_string()])
        .collect();
    if !rows.is_empty() {
        writeln!(stdout())?;
        table::write(&mut stdout(), ["TOPIC", "PARTITION"], &rows)?;
    }
    Ok(())
}

pub(super) fn hanging(transactions: &[OpenTransaction], json: bool) -> Result<()> {
    if json {
        let objects = transactions.iter().map(|open| {
            json!({
                "topic": open.topic,
                "partition": open.partition,
                "producer_id": open.producer.id.get(),
                "producer_epoch": open.producer.epoch.get(),
                "first_offset": open.first_offset.get(),
                "last_write": open.last_write.get(),
            })
        });
        return Ok(writeln!(stdout(), "{}", objects.collect::<Value>())?);
    }
    let row = |open: &OpenTransaction| {
        [
            open.topic.clone(),
            open.partition.to_string(),
            open.producer.id.to_string(),
            open.producer.epoch.to_string(),
            open.first_offset.to_string(),
            or_dash(open.last_write.to_rfc3339()),
        ]
    };
    let rows: Vec<_> = transactions.iter().map(row).collect();
    let headings = [
        "TOPIC",
        "PARTITION",
        "PRODUCER",
        "EPOCH",
        "FIRST OFFSET",
        "LAST WRITE",
    ];
    Ok(table::write(&mut stdout(), headings, &rows)?)
}

//! Writes and reads the inputs and the outputs.

use std::collections::{BTreeMap, BTreeSet};

use quipu_broker::{
    BrokerError, Reason,
    api::{
        Session,
        redis::{
            DeleteEntries, EntryId, MAX_ID, NewEntries, PageSize, ReadRange, StreamEntry,
            StreamError,
        },
    },
};
use quipu_model::{Offset, batch::Record};

use super::{Consumer, Input, Kind};
use crate::brokers::{
    bucket::Log,
    client::{Client, Result, number},
    operator::new_topic,
};

pub(super) const EVENTS: &[u8] = b"events";
/// Both copiers write to both partitions, so the open transaction of one holds back the other.
pub(super) const INVOICES: [Log; 2] = [Log::new("invoices", 0), Log::new("invoices", 1)];
const RECEIPTS: Log = Log::new("receipts", 0);
pub(in crate::brokers::bucket) const OUTPUTS: [&str; 2] = [INVOICES[0].topic, RECEIPTS.topic];
pub(super) const PAGE: Option<PageSize> = Some(PageSize {
    count: 200,
    bytes: 1 << 20,
});

impl Input {
    pub(super) fn log(self) -> Log {
        match self {
            Self::Orders => Log::new("orders", 0),
            Self::Drafts => Log::new("drafts", 0),
            Self::Events => Log::new("events", 0),
        }
    }
}

pub(super) async fn create(client: &mut Client) -> Result<()> {
    let node = client.any_node();
    let session = client.session(node)?;
    let (orders, drafts) = (Input::Orders.log(), Input::Drafts.log());
    for last in [orders, drafts, RECEIPTS, INVOICES[1]] {
        if session.topics().describe_topic(last.topic).is_err() {
            let topic = new_topic(last.topic, last.partition.get() + 1);
            session.topics().create_topic(topic).await?;
        }
    }
    let opened = session.redis().open(EVENTS, true, false).await;
    opened.map(drop).map_err(failure)
}

pub(super) fn failure(error: StreamError) -> BrokerError {
    match error {
        StreamError::Failed(error) => error,
        StreamError::NoGroup => BrokerError::new(Reason::UnknownGroup, "no such group"),
        other => BrokerError::new(Reason::UnknownTopic, format!("{other:?}")),
    }
}

/// Returns `None` for an entry that was removed.
pub(super) fn item_of(entry: &StreamEntry) -> Option<usize> {
    str::from_utf8(entry.fields.get(1)?).ok()?.parse().ok()
}

async fn send(client: &mut Client, log: Log, values: Vec<String>) -> Result<()> {
    let record = |value: String| Record {
        offset: Offset::ZERO,
        timestamp: client.cluster.true_time(),
        key: None,
        value: Some(value.into()),
        headers: Vec::new(),
    };
    let records: Vec<_> = values.into_iter().map(record).collect();
    let node = client.any_node();
    let send = async move |it: Session| it.queues().send(log.topic, &records).await;
    let sent = client.on(node, send).await?;
    sent.into_iter().try_for_each(|it| it.map(drop))
}

/// Returns the id of the first item if the input is a stream.
pub(super) async fn add(
    client: &mut Client,
    input: Input,
    items: std::ops::Range<usize>,
) -> Result<Option<EntryId>> {
    let values: Vec<_> = items.map(|it| it.to_string()).collect();
    if input != Input::Events {
        return send(client, input.log(), values).await.map(|()| None);
    }
    let node = client.any_node();
    let add = async move |it: Session| {
        let calls = it.redis();
        let stream = calls.open(EVENTS, false, false).await.map_err(failure)?;
        let mut new = NewEntries::default();
        for value in &values {
            let fields = [&b"item"[..], value.as_bytes()];
            new.push(fields.into_iter(), stream.max_bytes());
        }
        calls.add(&stream, new).await.map_err(failure)
    };
    client.on(node, add).await.map(Some)
}

pub(super) async fn remove_event(client: &mut Client, id: EntryId) -> Result<()> {
    let node = client.any_node();
    let remove = async move |it: Session| {
        let removed = it.redis().call(EVENTS, DeleteEntries(vec![id])).await;
        removed.map(drop).map_err(failure)
    };
    client.on(node, remove).await
}

/// Returns the value of an output record.
pub(super) fn output(life: usize, items: impl Iterator<Item = usize>) -> String {
    items.fold(life.to_string(), |text, item| format!("{text} {item}"))
}

pub(super) async fn send_receipt(client: &mut Client, life: usize, items: &[usize]) -> Result<()> {
    send(client, RECEIPTS, vec![output(life, items.iter().copied())]).await
}

pub(super) async fn read_input(client: &mut Client, input: Input) -> Result<BTreeSet<usize>> {
    if input != Input::Events {
        let log = input.log();
        let records = client.read(log.topic, log.partition).await?.records;
        return Ok(records.iter().filter_map(number).collect());
    }
    let (mut items, mut first) = (BTreeSet::new(), EntryId::default());
    loop {
        let range = ReadRange {
            first: Some(first),
            last: Some(MAX_ID),
            is_reversed: false,
            page: PAGE,
        };
        let node = client.any_node();
        let read = async move |it: Session| it.redis().call(EVENTS, range).await.map_err(failure);
        let entries = client.on(node, read).await?.entries;
        items.extend(entries.iter().filter_map(item_of));
        let Some(last) = entries.last().and_then(|it| it.id) else {
            return Ok(items);
        };
        (first.ms, first.sequence) = (last.ms, last.sequence + 1);
    }
}

/// Returns how often a life has written each item.
pub(super) async fn read_output(
    client: &mut Client,
    consumer: Consumer,
    life: usize,
) -> Result<BTreeMap<usize, usize>> {
    let logs = match consumer.kind {
        Kind::Copier => &INVOICES[..],
        _ => &[RECEIPTS],
    };
    let mut counts = BTreeMap::new();
    for log in logs {
        for record in client.read(log.topic, log.partition).await?.records {
            let text = String::from_utf8_lossy(record.value.as_deref().unwrap_or_default());
            let mut numbers = text.split(' ').filter_map(|it| it.parse::<usize>().ok());
            if numbers.next() == Some(life) {
                numbers.for_each(|it| *counts.entry(it).or_default() += 1);
            }
        }
    }
    Ok(counts)
}

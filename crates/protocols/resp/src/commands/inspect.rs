//! `XPENDING` and `XINFO`.

use quipu_broker::api::redis::{
    DescribeGroup, DescribeStream, EntryId, Length, ListPending, PageSize, PendingSummary,
    ReadRange, StreamEntry, StreamError, StreamGroupSummary, Timed,
};

use super::{
    entries::read_range,
    group::{in_group, missing_group, missing_key_or_group},
};
use crate::{
    arguments::{Arguments, parse_first, parse_last},
    client::Context,
    error::{Error, OrMissing, Reply},
    table::Command,
    wire::{Request, Value},
};

const SUBCOMMANDS: [(&str, i8); 4] = [("stream", -3), ("groups", 3), ("consumers", 4), ("help", 2)];
const HELP: [&str; 3] = [
    "XINFO STREAM <key> [FULL [COUNT <count>]]",
    "XINFO GROUPS <key>",
    "XINFO CONSUMERS <key> <group>",
];
const DEFAULT_COUNT: u64 = 10;

type Fields = Vec<(&'static str, Value)>;

fn since(now_ms: i64, then_ms: i64) -> Value {
    Value::Integer(now_ms.saturating_sub(then_ms).max(0))
}

pub(super) async fn pending(context: Context<'_>, request: &Request) -> Reply {
    if request.count() == 3 {
        return pending_summary(context, request).await;
    }
    let (mut arguments, mut list) = (Arguments::from(request, 3), ListPending::default());
    if request.count() >= 6 && arguments.peek().eq_ignore_ascii_case(b"idle") {
        arguments.word();
        list.min_idle_ms = arguments.integer()?;
    }
    if arguments.left() < 3 || request.count() > 9 {
        return Err(Error::syntax());
    }
    let (first, last) = (arguments.word(), arguments.word());
    list.count = arguments.integer()?.max(0) as u64;
    (list.first, list.last) = (Some(parse_first(first)?), Some(parse_last(last)?));
    list.is_of_consumer = arguments.left() > 0;
    let reply = in_group(context, request, (1, Some(arguments.position)), list).await;
    let Timed(pending, now_ms) = reply.or_missing(|| missing_key_or_group(request))?;
    Ok(Value::array(
        pending,
        |PendingSummary { entry, consumer }| {
            let entry = entry.unwrap_or_default();
            let idle = since(now_ms, entry.delivered_ms);
            Value::Array(vec![
                entry.id.into(),
                Value::Bulk(consumer),
                idle,
                Value::count(entry.deliveries),
            ])
        },
    ))
}

async fn pending_summary(context: Context<'_>, request: &Request) -> Reply {
    let reply = in_group(context, request, (1, None), DescribeGroup).await;
    let Timed(group, _) = reply.or_missing(|| missing_key_or_group(request))?;
    if group.pending_count == 0 {
        return Ok(Value::Array(vec![
            Value::Integer(0),
            Value::Null,
            Value::Null,
            Value::NullArray,
        ]));
    }
    let owners = Value::array(
        group
            .consumers
            .into_iter()
            .filter(|it| it.pending_count > 0),
        |it| Value::array([it.name, it.pending_count.to_string().into()], Value::Bulk),
    );
    let count = Value::count(group.pending_count);
    Ok(Value::Array(vec![
        count,
        group.first_pending.into(),
        group.last_pending.into(),
        owners,
    ]))
}

pub(super) async fn describe(context: Context<'_>, command: &Command) -> Reply {
    let request = &command.request;

    match command.subcommand(&SUBCOMMANDS)? {
        "stream" => describe_stream(context, request.word(2), parse_full(command)?).await,
        "groups" => {
            let reply = context
                .calls()
                .call(
                    request.word(2),
                    DescribeStream {
                        with_groups: true,
                        pending: None,
                    },
                )
                .await?;
            Ok(Value::array(reply.groups, |it| {
                let counts = [
                    ("consumers", it.consumer_count),
                    ("pending", it.pending_count),
                ];
                let mut fields = group_fields(&it);
                fields.splice(
                    1..1,
                    counts.map(|(name, count)| (name, Value::count(count))),
                );
                Value::Map(fields)
            }))
        }
        "consumers" => {
            let Timed(group, now_ms) =
                match in_group(context, request, (2, None), DescribeGroup).await {
                    Err(StreamError::NoGroup) => return Err(missing_group(request)),
                    reply => reply?,
                };
            Ok(Value::array(group.consumers, |it| {
                Value::Map(vec![
                    ("name", Value::Bulk(it.name)),
                    ("pending", Value::count(it.pending_count)),
                    ("idle", since(now_ms, it.seen_ms)),
                ])
            }))
        }
        _ => Ok(Value::array(HELP, Value::Status)),
    }
}

/// Returns the length of the lists, if the command has `FULL`.
fn parse_full(command: &Command) -> Result<Option<u64>, Error> {
    let is = |index, word: &[u8]| command.request.word(index).eq_ignore_ascii_case(word);
    match command.request.count() {
        3 => Ok(None),
        4 if is(3, b"full") => Ok(Some(DEFAULT_COUNT)),
        6 if is(3, b"full") && is(4, b"count") => Ok(Some(
            match Arguments::from(&command.request, 5).integer()? {
                0 => u64::MAX,
                count => u64::try_from(count).unwrap_or(DEFAULT_COUNT),
            },
        )),
        _ => Err(command.bad_subcommand()),
    }
}

fn group_fields(group: &StreamGroupSummary) -> Fields {
    let position = group.position.unwrap_or_default();
    vec![
        ("name", Value::Bulk(group.name.clone())),
        ("last-delivered-id", position.last_id.into()),
        (
            "entries-read",
            position.entries_read.map_or(Value::Null, Value::count),
        ),
        ("lag", Value::count(group.lag)),
    ]
}

async fn describe_stream(context: Context<'_>, key: &[u8], full: Option<u64>) -> Reply {
    // The description counts markers and aborted records too. It follows the length and ends the
    // reads, so that no field has a newer entry than its last id.
    let length = context.calls().call(key, Length).await?;
    let wanted = DescribeStream {
        with_groups: full.is_some(),
        pending: full,
    };
    let stream = context.calls().call(key, wanted).await?;
    let described = ReadRange {
        first: Some(EntryId::default()),
        last: stream.last_id,
        is_reversed: false,
        page: Some(PageSize { count: 1, bytes: 1 }),
    };
    let edge = async |is_reversed| {
        let range = ReadRange {
            is_reversed,
            ..described
        };
        let reply = context.calls().call(key, range).await;
        reply.map(|mut it| it.entries.pop())
    };
    let first = edge(false).await?;
    let mut fields = vec![
        ("length", Value::count(length)),
        // Clients expect these figures of Redis's memory.
        ("radix-tree-keys", Value::Integer(0)),
        ("radix-tree-nodes", Value::Integer(0)),
        ("last-generated-id", stream.last_id.into()),
        ("max-deleted-entry-id", stream.max_deleted.into()),
        ("entries-added", Value::count(stream.end)),
        (
            "recorded-first-entry-id",
            first.as_ref().and_then(|it| it.id).into(),
        ),
    ];
    let entry = |it: Option<StreamEntry>| it.map_or(Value::Null, Value::Entry);
    match full {
        Some(count) => fields.extend([
            ("entries", read_range(context, key, described, count).await?),
            ("groups", Value::array(stream.groups, full_group)),
        ]),
        None => fields.extend([
            ("groups", Value::count(stream.group_count)),
            ("first-entry", entry(first)),
            ("last-entry", entry(edge(true).await?)),
        ]),
    }
    Ok(Value::Map(fields))
}

fn full_pending(count: u64, pending: Vec<PendingSummary>, with_consumer: bool) -> Fields {
    let pending = Value::array(pending, |PendingSummary { entry, consumer }| {
        let entry = entry.unwrap_or_default();
        let mut fields = vec![entry.id.into()];
        fields.extend(with_consumer.then_some(Value::Bulk(consumer)));
        fields.extend([
            Value::Integer(entry.delivered_ms),
            Value::count(entry.deliveries),
        ]);
        Value::Array(fields)
    });
    vec![("pel-count", Value::count(count)), ("pending", pending)]
}

fn full_group(group: StreamGroupSummary) -> Value {
    let mut fields = group_fields(&group);
    fields.extend(full_pending(group.pending_count, group.pending, true));
    let consumers = Value::array(group.consumers, |it| {
        let mut fields = vec![
            ("name", Value::Bulk(it.name)),
            ("seen-time", Value::Integer(it.seen_ms)),
        ];
        fields.extend(full_pending(it.pending_count, it.pending, false));
        Value::Map(fields)
    });
    fields.push(("consumers", consumers));
    Value::Map(fields)
}

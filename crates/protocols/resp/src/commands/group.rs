//! `XGROUP` and `XACK`.

use bytes::Bytes;
use quipu_broker::api::redis::{
    Acknowledge, AddConsumer, CreateGroup, DestroyGroup, MAX_ID, MoveGroup, RemoveConsumer,
    RemoveConsumerWith, StreamError, StreamPlace, StreamRequest,
};

use crate::{
    arguments::{Arguments, parse_edge, parse_id},
    client::Context,
    error::{Error, OrMissing, Reply, shown},
    table::Command,
    wire::{Request, Value},
};

pub(crate) const SUBCOMMANDS: [(&str, i8); 6] = [
    ("create", -5),
    ("setid", -5),
    ("destroy", 4),
    ("createconsumer", 5),
    ("delconsumer", 5),
    ("help", 2),
];
const HELP: [&str; 5] = [
    "XGROUP CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]",
    "XGROUP SETID <key> <group> <id|$> [ENTRIESREAD <count>]",
    "XGROUP DESTROY <key> <group>",
    "XGROUP CREATECONSUMER <key> <group> <consumer>",
    "XGROUP DELCONSUMER <key> <group> <consumer>",
];

/// Returns the group after the key at this place of a request, and the consumer at that place.
pub(crate) fn reader_of(
    request: &Request,
    (key, consumer): (usize, Option<usize>),
) -> (Bytes, Bytes) {
    let word = |at| request.share(request.word(at));
    (word(key + 1), consumer.map_or_else(Bytes::new, word))
}

/// Performs an operation. `places` are those of the key, which the group follows, and the consumer.
pub(super) async fn in_group<O: StreamRequest>(
    context: Context<'_>,
    request: &Request,
    places: (usize, Option<usize>),
    operation: O,
) -> Result<O::Reply, StreamError> {
    let (key, reader) = (request.word(places.0), reader_of(request, places));
    context
        .calls()
        .call_in_group(key, reader, operation, false)
        .await
}

/// The error of the commands that begin with a key and a group.
pub(super) fn missing_key_or_group<T>(request: &Request) -> Result<T, Error> {
    let (key, group) = (shown(request.word(1)), shown(request.word(2)));
    Err(Error(format!(
        "NOGROUP No such key '{key}' or consumer group '{group}'"
    )))
}

/// The error of the subcommands that begin with a key and a group.
pub(super) fn missing_group(request: &Request) -> Error {
    let (key, group) = (shown(request.word(2)), shown(request.word(3)));
    Error(format!(
        "NOGROUP No such consumer group '{group}' for key name '{key}'"
    ))
}

pub(super) async fn acknowledge(context: Context<'_>, request: &Request) -> Reply {
    let operation = Acknowledge(Arguments::from(request, 3).ids()?);
    context.client.seen.check(request.word(1), &operation.0)?;
    in_group(context, request, (1, None), operation)
        .await
        .or_missing(|| Ok(0))
        .map(Value::count)
}

/// Also returns whether the command has `MKSTREAM`.
pub(crate) async fn find_place(
    context: Context<'_>,
    command: &Command,
    is_new: bool,
) -> Result<(StreamPlace, bool), Error> {
    let (mut arguments, mut place, mut creates) = (
        Arguments::from(&command.request, 5),
        StreamPlace::default(),
        false,
    );
    while let Some((keyword, left)) = arguments.option() {
        match (keyword.get(), left) {
            (b"mkstream", _) if is_new => creates = true,
            (b"entriesread", 1..) => match arguments.integer()? {
                ..-1 => return Err(Error::new("value for ENTRIESREAD must be positive or -1")),
                count => place.entries_read = u64::try_from(count).ok(),
            },
            _ => return Err(command.bad_subcommand()),
        }
    }
    place.last_id = match command.request.word(4) {
        b"$" => {
            let key = command.request.word(2);
            context.client.seen.limit(context.calls(), key).1
        }
        id if is_new => Some(parse_id(id, 0)?),
        id => Some(parse_edge(id, 0)?),
    };
    Ok((place, creates))
}

pub(super) async fn manage(context: Context<'_>, command: &Command) -> Reply {
    let (name, request) = (command.subcommand(&SUBCOMMANDS)?, &command.request);
    let (group, consumer) = ((2, None), (2, Some(4)));
    let seen = &context.client.seen;
    if matches!(name, "setid" | "destroy" | "delconsumer") {
        seen.check(request.word(2), &[MAX_ID])?;
    }
    let note_moved = |last| seen.note_moved(request.word(2), request.word(3), last);
    let reply = match name {
        "create" => {
            let ((place, creates), reader) = (
                find_place(context, command, true).await?,
                reader_of(request, group),
            );
            let creating =
                context
                    .calls()
                    .call_in_group(request.word(2), reader, CreateGroup(place), creates);
            match creating.await {
                Ok(false) => {
                    return Err(Error("BUSYGROUP Consumer Group name already exists".into()));
                }
                created => created.map(|_| {
                    note_moved(place.last_id);
                    Value::OK
                }),
            }
        }
        "setid" => {
            let operation = MoveGroup(find_place(context, command, false).await?.0);
            note_moved(operation.0.last_id);
            in_group(context, request, group, operation)
                .await
                .map(|()| Value::OK)
        }
        "destroy" => match in_group(context, request, group, DestroyGroup).await {
            Err(StreamError::NoGroup) => Ok(Value::Integer(0)),
            destroyed => destroyed.map(|()| Value::Integer(1)),
        },
        "createconsumer" => in_group(context, request, consumer, AddConsumer)
            .await
            .map(|is_new| Value::Integer(is_new.into())),
        "delconsumer" => match seen.droppable(request.word(2), &reader_of(request, consumer))? {
            Some(ids) => in_group(context, request, consumer, RemoveConsumerWith(ids)).await,
            None => in_group(context, request, consumer, RemoveConsumer).await,
        }
        .map(Value::count),
        _ => Ok(Value::array(HELP, Value::Status)),
    };
    match reply {
        Err(StreamError::NoGroup) => Err(missing_group(request)),
        Err(StreamError::NoStream) => Err(Error::new(
            "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.",
        )),
        reply => Ok(reply?),
    }
}

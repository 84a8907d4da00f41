//! `XGROUP` and `XACK`.

use bytes::Bytes;
use quipu_broker::api::redis::{
    Action, EntryIds, Operation, StreamError, StreamGroupCall, StreamPlace,
};

use crate::{
    arguments::{Arguments, parse_edge, parse_id},
    client::Context,
    error::{Error, OrMissing, Reply, shown},
    table::Command,
    wire::{Request, Value},
};

const SUBCOMMANDS: [(&str, i8); 6] = [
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

/// Returns an operation on the group and the consumer at these places of a request.
pub(super) fn in_group(
    request: &Request,
    (group, consumer): (usize, Option<usize>),
    action: Action,
) -> Operation {
    Operation::Group(StreamGroupCall {
        group: request.share(request.word(group)),
        consumer: consumer.map_or_else(Bytes::new, |it| request.share(request.word(it))),
        action: Some(action),
    })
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
    let action = Action::Acknowledge(EntryIds {
        ids: Arguments::from(request, 3).ids()?,
    });
    let reply = context
        .calls()
        .call(request.word(1), in_group(request, (2, None), action), false)
        .await;
    reply
        .map(|it| it.count)
        .or_missing(|| Ok(0))
        .map(Value::count)
}

/// Also returns whether the command has `MKSTREAM`.
fn parse_place(command: &Command, is_new: bool) -> Result<(StreamPlace, bool), Error> {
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
        b"$" => None,
        id if is_new => Some(parse_id(id, 0)?),
        id => Some(parse_edge(id, 0)?),
    };
    Ok((place, creates))
}

pub(super) async fn manage(context: Context<'_>, command: &Command) -> Reply {
    let (name, request) = (command.subcommand(&SUBCOMMANDS)?, &command.request);
    let (action, creates) = match name {
        "create" => {
            parse_place(command, true).map(|(place, creates)| (Action::Create(place), creates))?
        }
        "setid" => (Action::Move(parse_place(command, false)?.0), false),
        "destroy" => (Action::Destroy(true), false),
        "createconsumer" => (Action::AddConsumer(true), false),
        "delconsumer" => (Action::RemoveConsumer(true), false),
        _ => return Ok(Value::array(HELP, Value::Status)),
    };
    let operation = in_group(
        request,
        (3, name.ends_with("consumer").then_some(4)),
        action,
    );
    match (
        name,
        context
            .calls()
            .call(request.word(2), operation, creates)
            .await
            .map(|it| it.count),
    ) {
        ("create", Ok(0)) => Err(Error("BUSYGROUP Consumer Group name already exists".into())),
        ("create" | "setid", Ok(_)) => Ok(Value::OK),
        ("destroy", Ok(_)) => Ok(Value::Integer(1)),
        ("destroy", Err(StreamError::NoGroup)) => Ok(Value::Integer(0)),
        (_, Err(StreamError::NoGroup)) => Err(missing_group(request)),
        (_, Err(StreamError::NoStream)) => Err(Error::new(
            "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.",
        )),
        (_, count) => Ok(Value::count(count?)),
    }
}

//! The commands with which clients examine their connection and the server.

use quipu_broker::api::redis::keyspace::DATABASES;

use crate::{
    arguments::Arguments,
    client::Client,
    error::{Error, Reply},
    table::{COMMANDS, Command, Spec, find},
    wire::{Request, Value},
};

const CLIENT: [(&str, i8); 5] = [
    ("setinfo", 4),
    ("setname", 3),
    ("getname", 2),
    ("id", 2),
    ("help", 2),
];
const COMMAND: [(&str, i8); 5] = [
    ("count", 2),
    ("list", 2),
    ("info", -2),
    ("docs", -2),
    ("help", 2),
];

/// Returns the database that a `SELECT` names.
pub(crate) fn selected(request: &Request) -> Result<u8, Error> {
    let number = u8::try_from(Arguments::from(request, 1).integer()?).ok();
    let known = number.filter(|it| *it < DATABASES);
    known.ok_or_else(|| Error::new("DB index is out of range"))
}

pub(crate) fn perform(client: &mut Client, command: &Command) -> Reply {
    let request = &command.request;
    match (command.spec.name, request.count()) {
        ("ping", 1) => Ok(Value::Status("PONG")),
        ("ping" | "echo", 2) => Ok(Value::Bulk(request.share(request.word(1)))),
        ("select", _) => {
            client.database = selected(request)?;
            Ok(Value::OK)
        }
        ("unwatch", _) => {
            client.watches = Vec::new();
            Ok(Value::OK)
        }
        ("role", _) => Ok(Value::Array(vec![
            "master".into(),
            Value::Integer(0),
            Value::array_start(0),
        ])),
        ("time", _) => {
            let ms = client.shared.api.now().get();
            Ok(Value::array([ms / 1000, ms % 1000 * 1000], |it| {
                Value::Bulk(it.to_string().into())
            }))
        }
        ("client", _) => match command.subcommand(&CLIENT)? {
            "setinfo" => Ok(Value::OK),
            "setname" => client.set_name(request.word(2)).map(|()| Value::OK),
            "getname" if client.name.is_empty() => Ok(Value::Null),
            "getname" => Ok(Value::Bulk(client.name.clone().into())),
            "id" => Ok(Value::count(client.id)),
            _ => Ok(Value::array(CLIENT, |it| Value::Status(it.0))),
        },
        ("command", 1) => Ok(Value::array(COMMANDS.iter(), describe)),
        ("command", count) => Ok(match command.subcommand(&COMMAND)? {
            "count" => Value::count(COMMANDS.len() as u64),
            "list" => Value::array(COMMANDS.iter(), |it| it.name.into()),
            "info" if count == 2 => Value::array(COMMANDS.iter(), describe),
            "info" => Value::array(request.words(2).take(COMMANDS.len()), |it| {
                find(it).map_or(Value::Null, describe)
            }),
            "docs" => Value::Map(Vec::new()),
            _ => Value::array(COMMAND, |it| Value::Status(it.0)),
        }),
        (name, _) => Err(Error::arity(name)),
    }
}

/// Returns the name, the arity, the flags, the places of the keys, and the lists of Redis 7.
fn describe(spec: &Spec) -> Value {
    let mut fields = vec![
        spec.name.into(),
        Value::Integer(spec.arity.into()),
        Value::array_start(0),
    ];
    fields.extend(spec.keys.map(|it| Value::Integer(it.into())));
    fields.extend([0; 4].map(Value::array_start));
    Value::Array(fields)
}

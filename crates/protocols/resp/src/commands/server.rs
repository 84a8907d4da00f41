//! The commands with which clients examine their connection and the server.

use super::login::REDIS_VERSION;
use crate::{
    arguments::Arguments,
    client::Client,
    error::{Error, Reply},
    table::{COMMANDS, Command, Kind, Spec, find},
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

pub(crate) fn perform(client: &mut Client, command: &Command) -> Reply {
    let request = &command.request;
    match (command.spec.name, request.count()) {
        ("ping", 1) => Ok(Value::Status("PONG")),
        ("ping" | "echo", 2) => Ok(Value::Bulk(request.share(request.word(1)))),
        ("select", _) => match Arguments::from(request, 1).integer()? {
            0 => Ok(Value::OK),
            _ => Err(Error::new(
                "DB index is out of range: Quipu has only database 0, so give the keys a prefix instead",
            )),
        },
        ("time", _) => {
            let ms = client.shared.api.now().get();
            Ok(Value::array([ms / 1000, ms % 1000 * 1000], |it| {
                Value::Bulk(it.to_string().into())
            }))
        }
        ("info", _) => Ok(Value::Text(info(client, request))),
        ("client", _) => match command.subcommand(&CLIENT)? {
            "setinfo" => Ok(Value::OK),
            "setname" => client.set_name(request.word(2)).map(|()| Value::OK),
            "getname" if client.name.is_empty() => Ok(Value::Null),
            "getname" => Ok(Value::Bulk(client.name.clone().into())),
            "id" => Ok(Value::count(client.id)),
            _ => Ok(Value::array(CLIENT, |it| Value::Status(it.0))),
        },
        ("command", 1) => Ok(Value::array(COMMANDS, describe)),
        ("command", count) => Ok(match command.subcommand(&COMMAND)? {
            "count" => Value::count(COMMANDS.len() as u64),
            "list" => Value::array(COMMANDS, |it| it.name.into()),
            "info" if count == 2 => Value::array(COMMANDS, describe),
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
    let places = match spec.kind {
        Kind::Keys(true) => [1, -1, 1],
        Kind::Group | Kind::Inspect => [2, 2, 1],
        Kind::Read
        | Kind::Scan
        | Kind::Open
        | Kind::Server
        | Kind::Multi
        | Kind::Exec
        | Kind::Discard => [0; 3],
        _ => [1, 1, 1],
    };
    let mut fields = vec![
        spec.name.into(),
        Value::Integer(spec.arity.into()),
        Value::array_start(0),
    ];
    fields.extend(places.map(Value::Integer));
    fields.extend([0; 4].map(Value::array_start));
    Value::Array(fields)
}

fn info(client: &Client, request: &Request) -> String {
    let api = &client.shared.api;
    let server = format!(
        "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\narch_bits:64\r\nquipu_version:{}\r\nquipu_node:{}",
        env!("CARGO_PKG_VERSION"),
        api.node()
    );
    let clients = format!(
        "connected_clients:{}",
        api.redis_metrics().connections.get()
    );
    let sections = [
        ("Server", server.as_str()),
        ("Clients", clients.as_str()),
        ("Memory", "maxmemory_policy:noeviction"),
        ("Persistence", "loading:0"),
        ("Replication", "role:master\r\nconnected_slaves:0"),
        ("Cluster", "cluster_enabled:0"),
    ];
    let has = |name: &str| {
        request
            .words(1)
            .any(|it| it.eq_ignore_ascii_case(name.as_bytes()))
    };
    let is_whole = request.count() == 1 || ["all", "default", "everything"].into_iter().any(has);
    let wanted = sections.into_iter().filter(|it| is_whole || has(it.0));
    Vec::from_iter(wanted.map(|(name, lines)| format!("# {name}\r\n{lines}\r\n"))).join("\r\n")
}

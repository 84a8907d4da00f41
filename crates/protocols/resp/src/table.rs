//! The commands that the server knows.

use std::sync::LazyLock;

use quipu_broker::api::redis::keyspace;

use crate::{
    arguments::Keyword,
    error::{Error, shown},
    wire::Request,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Add,
    Acknowledge,
    DeleteEntries,
    Read,
    Range,
    Length,
    Trim,
    Group,
    Pending,
    Claim,
    AutoClaim,
    Inspect,
    /// A command that the keyspace answers alone.
    Keys {
        writes: bool,
    },
    /// A command for keys of any type, also for streams. All its arguments are keys if this is set.
    AnyKey(bool),
    /// A command that lists or counts the keys of a database.
    Scan,
    Blocking,
    Watch,
    Subscribe,
    Report,
    /// A command that needs no session.
    Open,
    Server,
    Multi,
    Exec,
    Discard,
}

impl Kind {
    pub(crate) fn reads_entries(self) -> bool {
        matches!(
            self,
            Self::Range
                | Self::Read
                | Self::Claim
                | Self::AutoClaim
                | Self::Pending
                | Self::Inspect
        )
    }

    pub(crate) fn is_for_keyspace(self) -> bool {
        matches!(
            self,
            Self::Keys { .. } | Self::AnyKey(_) | Self::Scan | Self::Blocking
        )
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    /// The number of words, or its minimum if this is negative.
    pub(crate) arity: i8,
    pub(crate) kind: Kind,
    /// The places of the first and the last key, and the distance between two.
    pub(crate) keys: [i8; 3],
}

const fn spec(name: &'static str, arity: i8, kind: Kind) -> Spec {
    let keys = match kind {
        Kind::Group | Kind::Inspect => [2, 2, 1],
        Kind::Read
        | Kind::Subscribe
        | Kind::Report
        | Kind::Open
        | Kind::Server
        | Kind::Multi
        | Kind::Exec
        | Kind::Discard => [0; 3],
        _ => [1, 1, 1],
    };
    Spec {
        name,
        arity,
        kind,
        keys,
    }
}

fn of_keyspace(spec: &keyspace::Spec) -> Spec {
    let kind = match spec.name {
        "del" | "unlink" | "exists" | "touch" => Kind::AnyKey(true),
        "type" | "ttl" | "pttl" | "expiretime" | "pexpiretime" | "persist" | "expire"
        | "pexpire" | "expireat" | "pexpireat" => Kind::AnyKey(false),
        "scan" | "keys" | "dbsize" => Kind::Scan,
        "watch" => Kind::Watch,
        _ if spec.blocks() => Kind::Blocking,
        _ => Kind::Keys {
            writes: spec.writes(),
        },
    };
    Spec {
        name: spec.name,
        arity: spec.arity,
        kind,
        keys: spec.key_range().into(),
    }
}

/// All commands, sorted by name.
pub(crate) static COMMANDS: LazyLock<Vec<Spec>> = LazyLock::new(|| {
    let mut all = OWN_COMMANDS.to_vec();
    all.extend(keyspace::Spec::all().iter().map(of_keyspace));
    all.sort_by_key(|it| it.name);
    all.dedup_by_key(|it| it.name);
    all
});

/// The commands that do not go to the keyspace.
const OWN_COMMANDS: &[Spec] = &[
    spec("xadd", -5, Kind::Add),
    spec("xack", -4, Kind::Acknowledge),
    spec("xreadgroup", -7, Kind::Read),
    spec("xread", -4, Kind::Read),
    spec("xdel", -3, Kind::DeleteEntries),
    spec("xrange", -4, Kind::Range),
    spec("xrevrange", -4, Kind::Range),
    spec("xlen", 2, Kind::Length),
    spec("xtrim", -4, Kind::Trim),
    spec("xgroup", -2, Kind::Group),
    spec("xpending", -3, Kind::Pending),
    spec("xclaim", -6, Kind::Claim),
    spec("xautoclaim", -6, Kind::AutoClaim),
    spec("xinfo", -2, Kind::Inspect),
    spec("subscribe", -2, Kind::Subscribe),
    spec("psubscribe", -2, Kind::Subscribe),
    spec("unsubscribe", -1, Kind::Subscribe),
    spec("punsubscribe", -1, Kind::Subscribe),
    spec("multi", 1, Kind::Multi),
    spec("exec", 1, Kind::Exec),
    spec("discard", 1, Kind::Discard),
    spec("auth", -2, Kind::Open),
    spec("hello", -1, Kind::Open),
    spec("quit", -1, Kind::Open),
    spec("ping", -1, Kind::Server),
    spec("echo", 2, Kind::Server),
    spec("select", 2, Kind::Server),
    spec("time", 1, Kind::Server),
    spec("client", -2, Kind::Server),
    spec("command", -1, Kind::Server),
    spec("unwatch", 1, Kind::Server),
    spec("role", 1, Kind::Server),
    spec("info", -1, Kind::Report),
    spec("config", -2, Kind::Report),
    spec("pubsub", -2, Kind::Report),
];

pub(crate) fn check_arity(name: &str, arity: i8, request: &Request) -> Result<(), Error> {
    let (count, wanted) = (request.count(), usize::from(arity.unsigned_abs()));
    (count == wanted || arity < 0 && count > wanted)
        .then_some(())
        .ok_or_else(|| Error::arity(name))
}

pub(crate) fn find(name: &[u8]) -> Option<&'static Spec> {
    let name = Keyword::of(name);
    let at = COMMANDS.binary_search_by(|it| it.name.as_bytes().cmp(name.get()));
    COMMANDS.get(at.ok()?)
}

fn advice(unknown: &[u8]) -> &'static str {
    match Keyword::of(unknown).get() {
        b"cluster" | b"sentinel" | b"readonly" => "configure the client for a single server",
        b"function" | b"fcall" | b"fcall_ro" => "use EVAL",
        b"ssubscribe" | b"spublish" => "use SUBSCRIBE and PUBLISH",
        b"wait" | b"waitaof" | b"save" | b"bgsave" => "a majority has synced each answered write",
        _ => "COMMAND LIST names its commands",
    }
}

/// A request with a known name and the right number of words.
#[derive(Debug)]
pub(crate) struct Command {
    pub(crate) spec: &'static Spec,
    pub(crate) request: Request,
}

impl Command {
    pub(crate) fn new(request: Request) -> Result<Self, Error> {
        let spec = find(request.word(0)).ok_or_else(|| {
            let name = request.word(0);
            Error::new(format!(
                "unknown command '{}': Quipu does not support it; {}",
                shown(name),
                advice(name)
            ))
        })?;
        check_arity(spec.name, spec.arity, &request).map(|()| Self { spec, request })
    }

    /// Returns the name of the subcommand, if it is in a list of names and arities.
    pub(crate) fn subcommand(&self, known: &[(&'static str, i8)]) -> Result<&'static str, Error> {
        let (word, parent) = (self.request.word(1), self.spec.name);
        let (name, arity) = known
            .iter()
            .find(|it| word.eq_ignore_ascii_case(it.0.as_bytes()))
            .ok_or_else(|| {
                Error::new(format!(
                    "unknown subcommand '{}'. Try {} HELP.",
                    shown(word),
                    parent.to_uppercase()
                ))
            })?;
        check_arity(&format!("{parent}|{name}"), *arity, &self.request).map(|()| *name)
    }

    pub(crate) fn bad_subcommand(&self) -> Error {
        Error::new(format!(
            "unknown subcommand or wrong number of arguments for '{}'. Try {} HELP.",
            shown(self.request.word(1)),
            self.spec.name.to_uppercase()
        ))
    }
}

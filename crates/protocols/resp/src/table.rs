//! The commands that the server knows.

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
    /// A command for keys. All its arguments are keys if this is set.
    Keys(bool),
    Scan,
    /// A command that needs no session.
    Open,
    Server,
    Multi,
    Exec,
    Discard,
}

#[derive(Debug)]
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    /// The number of words, or its minimum if this is negative.
    pub(crate) arity: i8,
    pub(crate) kind: Kind,
}

const fn spec(name: &'static str, arity: i8, kind: Kind) -> Spec {
    Spec { name, arity, kind }
}

/// The frequent commands come first.
pub(crate) const COMMANDS: &[Spec] = &[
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
    spec("get", 2, Kind::Keys(false)),
    spec("set", -3, Kind::Keys(false)),
    spec("setex", 4, Kind::Keys(false)),
    spec("psetex", 4, Kind::Keys(false)),
    spec("expire", -3, Kind::Keys(false)),
    spec("pexpire", -3, Kind::Keys(false)),
    spec("expireat", -3, Kind::Keys(false)),
    spec("pexpireat", -3, Kind::Keys(false)),
    spec("persist", 2, Kind::Keys(false)),
    spec("ttl", 2, Kind::Keys(false)),
    spec("pttl", 2, Kind::Keys(false)),
    spec("type", 2, Kind::Keys(false)),
    spec("mget", -2, Kind::Keys(true)),
    spec("exists", -2, Kind::Keys(true)),
    spec("del", -2, Kind::Keys(true)),
    spec("unlink", -2, Kind::Keys(true)),
    spec("scan", -2, Kind::Scan),
    spec("keys", 2, Kind::Scan),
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
    spec("info", -1, Kind::Server),
];

pub(crate) fn check_arity(name: &str, arity: i8, request: &Request) -> Result<(), Error> {
    let (count, wanted) = (request.count(), usize::from(arity.unsigned_abs()));
    (count == wanted || arity < 0 && count > wanted)
        .then_some(())
        .ok_or_else(|| Error::arity(name))
}

pub(crate) fn find(name: &[u8]) -> Option<&'static Spec> {
    let name = Keyword::of(name);
    COMMANDS.iter().find(|it| it.name.as_bytes() == name.get())
}

fn advice(unknown: &[u8]) -> &'static str {
    match Keyword::of(unknown).get() {
        b"setnx" => "use SET with NX and EX",
        b"flushdb" | b"flushall" => "remove the keys with SCAN and DEL",
        b"subscribe" | b"publish" | b"brpop" | b"lpush" => {
            "docs/migrating.md has the paths for Celery and Sidekiq"
        }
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
            Error::new(format!("unknown command '{}': Quipu serves streams and keys with an expiry, and is not a cache; {}", shown(name), advice(name)))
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

//! Decides whether the steps of a transaction with streams can lose a job.

use std::collections::HashSet;

use bytes::Bytes;
use quipu_broker::api::redis::keyspace::Spec;

use super::keys_in_run;
use crate::{
    client::Context,
    commands::{
        keys::{keys_of, may_end_at_once, names_stream},
        keyspace::convert,
    },
    error::Error,
    table::{Command, Kind},
};

const SPLIT_BY_STREAM: &str = "EXECABORT WATCH cannot protect a removal from a key after a command for a stream: send the commands for streams last";
const SPLIT_TAKE: &str = "EXECABORT a command for a stream would make the read of elements and the write to their key separate steps, which can lose jobs: name streams only in commands of their own, and send those last";

/// Returns whether a command can remove what is a job.
fn removes(command: &Command) -> bool {
    let name = command.spec.name;
    let adds = [
        "lpush", "rpush", "lpushx", "rpushx", "linsert", "sadd", "zadd", "zincrby", "persist",
        "publish",
    ];
    Spec::find(name.as_bytes()).is_some_and(Spec::writes)
        && !adds.contains(&name)
        && (!name.contains("expire") || may_end_at_once(command))
}

/// Like [`removes`], without the commands that programs use for counters and marks.
fn takes(command: &Command) -> bool {
    let kept = [
        "set", "psetex", "mset", "incr", "decr", "append", "hset", "hmset", "hincr",
    ];
    removes(command) && !kept.iter().any(|it| command.spec.name.starts_with(it))
}

/// Returns the key of a stream that a command can create.
fn created_by(command: &Command) -> Option<&[u8]> {
    match command.spec.kind {
        Kind::Add => Some(command.request.word(1)),
        Kind::Group => Some(command.request.word(2)),
        _ => None,
    }
}

/// Returns, for each command after the first step, whether it must join that step to be protected
/// by `WATCH`.
///
/// A removal cannot do so. If the node then failed before an earlier `XADD`, the job would be in
/// neither place.
pub(super) fn joining(context: Context<'_>, later: &[Command]) -> Result<Vec<bool>, Error> {
    let mut streams = HashSet::new();
    let joins = later.iter().map(|it| {
        streams.extend(created_by(it));
        let joins = it.spec.kind.is_for_keyspace()
            && !names_stream(context, it, false)
            && !streams.contains(it.request.word(1));
        let is_refused = joins && takes(it);
        (!is_refused).then_some(joins)
    });
    let joins: Option<Vec<_>> = joins.collect();
    let selects = later.iter().any(|it| it.spec.name == "select");
    let joins = joins.filter(|it| !selects || !it.contains(&true));
    joins.ok_or_else(|| Error(SPLIT_BY_STREAM.into()))
}

/// Refuses a transaction that can read elements in one step, and remove them in a later one.
pub(super) fn check_takes(
    context: Context<'_>,
    (first, mut later): (&[Command], &[Command]),
) -> Result<(), Error> {
    let (mut read, mut step) = (HashSet::<Bytes>::new(), first);
    let streams = HashSet::<_>::from_iter(later.iter().filter_map(created_by));
    loop {
        let parsed = step
            .iter()
            .filter_map(|it| Some((it, convert(0, it).ok()?)));
        let (parsed, mut found) = (Vec::from_iter(parsed), Vec::new());
        for (command, parsed) in &parsed {
            let names_read = || match command.spec.name {
                "flushdb" | "flushall" => !read.is_empty(),
                // A script can also get its key as an argument.
                "eval" | "evalsha" => parsed.words().iter().any(|it| read.contains(it)),
                _ => parsed.keys().into_iter().any(|it| read.contains(it)),
            };
            if removes(command) && names_read() {
                return Err(Error(SPLIT_TAKE.into()));
            }
            if parsed.spec().reads_elements() {
                found.extend(parsed.keys().into_iter().cloned());
            }
        }
        if later.is_empty() {
            return Ok(());
        }
        read.extend(found);
        let run = &later[..keys_in_run(context, later)];
        // An invalid command ends its run, and so does one for a stream that is new by then.
        let ends_run = |it: &Command| {
            convert(0, it).is_err() || keys_of(it).into_iter().any(|it| streams.contains(it))
        };
        let length = run.iter().position(ends_run).unwrap_or(run.len());
        (step, later) = later.split_at(length.max(1));
    }
}

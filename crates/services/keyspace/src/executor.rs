//! Runs one step: a command, a transaction, or a script with its calls.
//!
//! An ordinary error is a reply, and keeps earlier changes, as in Redis. An [`Abort`] undoes the
//! whole step.

use bytes::Bytes;
use quipu_scripts::{Allowance, Reply as ScriptReply};

use crate::{
    call::{Call, parse_integer},
    command::Command,
    event::{Event, MAX_WORK},
    reply::{Answer, Error, Reply, format_double, require, shown},
    request::Step,
    scripts::Scripts,
    store::{DATABASES, Key},
    table::{READS, Run, Spec},
    unreturned::{set_aside, with_expiry},
    watches::{Watch, Watches},
};

/// The work of starting a script.
const SCRIPT_WORK: usize = 2000;

pub(crate) struct Abort(pub(crate) Error);

pub(crate) struct Executor<'a> {
    pub(crate) event: Event<'a>,
    pub(crate) scripts: &'a mut Scripts,
    pub(crate) watches: &'a mut Watches,
    pub(crate) allowance: Allowance,
}

impl Executor<'_> {
    pub(crate) fn run_step(&mut self, step: &Step) -> Result<Reply, Abort> {
        if let Step::Transaction(_, watches) | Step::Leading(_, watches, _) = step
            && !watches.iter().all(|it| self.is_unchanged(it))
        {
            return Ok(Reply::NullArray);
        }
        for command in step.commands() {
            self.authorize(command).map_err(Abort)?;
            if !matches!(step, Step::Command(_)) {
                self.check_flush(command).map_err(Abort)?;
            }
        }
        let (mut replies, mut bytes) = (Vec::new(), 0);
        for command in step.commands() {
            let reply = self.run(command)?;
            // A script or a flush finds its missing right only when it runs.
            if let (Step::Transaction(..) | Step::Leading(..), Reply::Error(text)) = (step, &reply)
                && text.starts_with("NOPERM")
            {
                return Err(Abort(Error(text.clone())));
            }
            // A later `XACK` would otherwise finish a message that the write has not stored.
            if let Reply::Error(text) = &reply
                && step.remainder().is_some_and(|it| !it.steps.is_empty())
                && command.spec().writes()
                && !text.starts_with("WRONGTYPE")
            {
                return Err(Abort(Error(format!(
                    "EXECABORT nothing was changed, because a write has failed: {text}"
                ))));
            }
            bytes += reply.size();
            let limit = self.event.limits.reply_bytes() + self.event.progress.written_bytes;
            // A value from the time of a higher limit must not block its list.
            let is_one_value = || {
                let largest = reply.leaves().map(Reply::size).max().unwrap_or(0);
                largest > self.event.limits.value_bytes + (1 << 10) && bytes - largest <= limit
            };
            if bytes > limit && !is_one_value() {
                return Err(Abort(self.event.limits.long_reply()));
            }
            replies.push(reply);
        }
        Ok(match step {
            Step::Command(_) => replies.remove(0),
            Step::Transaction(..) | Step::Leading(..) => Reply::Array(replies),
        })
    }

    fn is_unchanged(&self, watch: &Watch) -> bool {
        let key = Key::new(watch.database, &watch.key);
        self.watches.mark(&key, self.event.get(&key).is_some()) == Some(watch.mark)
    }

    fn authorize(&self, command: &Command) -> Result<(), Error> {
        command.check_values(self.event.limits)?;
        for need in command.needs() {
            self.event.host.check(need)?;
        }
        Ok(())
    }

    /// Only the node of a client deletes streams, so a flush inside a step would keep them.
    fn check_flush(&self, command: &Command) -> Result<(), Error> {
        let name = command.spec().name;
        let has_database = name == "flushall" || name == "flushdb" && command.database() == 0;
        match has_database && self.event.host.has_streams() {
            true => Err(Error(
                "REFUSED this flush cannot delete the streams of database 0: send it as a command \
                 of its own"
                    .into(),
            )),
            false => Ok(()),
        }
    }

    fn run(&mut self, command: &Command) -> Result<Reply, Abort> {
        if command.gives_back
            && let Some(push) = set_aside(command, &self.event)
        {
            return Ok(match self.run(&push)? {
                Reply::Integer(_) => Reply::bulk(&push.words()[1]),
                error => error,
            });
        }
        let call = command.call();
        self.event.spend(command.work()).map_err(Abort)?;
        let answer = match command.spec().run {
            Run::Data(handler) if command.gives_back => {
                with_expiry(command, &mut self.event, |it| handler(it, call))
            }
            Run::Data(handler) => handler(&mut self.event, call),
            Run::Watch => Ok(self.watch(call)),
            Run::Script => self.scripts.manage(&mut self.event, call),
            Run::Eval => self.evaluate(call)?,
        };
        let reply = answer.unwrap_or_else(Reply::from);
        self.event.spend(work_of(&reply)).map_err(Abort)?;
        Ok(reply)
    }

    fn watch(&mut self, call: Call<'_>) -> Reply {
        let marks = call.keys(1).map(|key| {
            let exists = self.event.get(&key).is_some();
            Reply::Integer(self.watches.watch(key, exists))
        });
        Reply::Array(marks.collect())
    }

    fn evaluate(&mut self, call: Call<'_>) -> Result<Answer, Abort> {
        self.event.spend(SCRIPT_WORK).map_err(Abort)?;
        let found =
            count_keys(call).and_then(|it| Ok((it, self.scripts.find(&mut self.event, call)?)));
        let ((keys, arguments), script) = match found {
            Ok((count, script)) => (call.words[3..].split_at(count), script),
            Err(error) => return Ok(Err(error)),
        };
        let mut caller = Caller {
            database: call.database,
            may_write: !script.is_read_only() && !call.name.ends_with("_ro"),
        };
        let mut allowance = self.allowance.take();
        let result = script.run(&mut allowance, keys, arguments, &mut |words| {
            to_script(self.run_for(&mut caller, words).unwrap_or_else(Reply::from))
        });
        self.allowance = allowance;
        self.event.check_limits().map_err(Abort)?;
        result.map(|it| Ok(from_script(it))).map_err(|exceeded| {
            // Other clients come before the next step of this request.
            self.event.progress.work.set(MAX_WORK);
            Abort(Error(exceeded.to_string()))
        })
    }

    /// Runs a call of a script. An exceeded limit aborts the step even if the script catches it.
    fn run_for(&mut self, caller: &mut Caller, words: Vec<Bytes>) -> Answer {
        if let [name, index] = &words[..]
            && name.eq_ignore_ascii_case(b"select")
        {
            return caller.select(index);
        }
        let command = caller.command(words)?;
        self.authorize(&command)?;
        self.check_flush(&command)?;
        let reply = self.run(&command).map_err(|it| it.0)?;
        let has_read = &mut self.event.progress.has_script_read_values;
        if !*has_read && command.spec().has(READS) {
            *has_read = reply
                .leaves()
                .any(|it| matches!(it, Reply::Bulk(_) | Reply::Double(_)));
        }
        Ok(reply)
    }
}

fn work_of(reply: &Reply) -> usize {
    match reply {
        Reply::Array(items) | Reply::Set(items) => items.len(),
        Reply::Map(pairs) | Reply::Pairs(pairs) => 8 * pairs.len(),
        _ => 0,
    }
}

fn count_keys(call: Call<'_>) -> Result<usize, Error> {
    let count = call.integer(2)?;
    require(count >= 0, "Number of keys can't be negative")?;
    require(
        count <= call.len() as i64 - 3,
        "Number of keys can't be greater than number of args",
    )?;
    Ok(count as usize)
}

/// A running script as a client.
struct Caller {
    database: u8,
    may_write: bool,
}

impl Caller {
    fn select(&mut self, index: &[u8]) -> Answer {
        let index = parse_integer(index).filter(|it| (0..DATABASES.into()).contains(it));
        self.database = index.ok_or_else(|| Error::new("DB index is out of range"))? as u8;
        Ok(Reply::OK)
    }

    fn command(&self, words: Vec<Bytes>) -> Result<Command, Error> {
        let name = words.first().map_or(&[][..], |it| it);
        let Some(spec) = Spec::find(name).filter(|it| matches!(it.run, Run::Data(_))) else {
            return Err(Error::new(format!(
                "a script cannot call '{}': scripts have the commands for strings, lists, hashes, \
                 sets and sorted sets, and none for streams",
                shown(name)
            )));
        };
        require(
            self.may_write || !spec.writes(),
            "Write commands are not allowed from read-only scripts.",
        )?;
        Command::new(self.database, words)
    }
}

/// A script gets the types of RESP2.
fn to_script(reply: Reply) -> ScriptReply {
    match reply {
        Reply::Null | Reply::NullArray => ScriptReply::Null,
        Reply::Status(text) => ScriptReply::Status(String::from_utf8_lossy(&text).into()),
        Reply::Error(text) => ScriptReply::Error(text),
        Reply::Integer(number) => ScriptReply::Integer(number),
        Reply::Double(number) => ScriptReply::Bulk(format_double(number).into()),
        Reply::Bulk(bytes) => ScriptReply::Bulk(bytes),
        Reply::Array(items) | Reply::Set(items) => {
            ScriptReply::Array(items.into_iter().map(to_script).collect())
        }
        Reply::Map(pairs) | Reply::Pairs(pairs) => {
            let items = pairs.into_iter().flat_map(<[Reply; 2]>::from);
            ScriptReply::Array(items.map(to_script).collect())
        }
    }
}

fn from_script(reply: ScriptReply) -> Reply {
    let pair = |(name, value)| (from_script(name), from_script(value));
    match reply {
        ScriptReply::Null => Reply::Null,
        ScriptReply::Status(text) => Reply::Status(text.into()),
        ScriptReply::Error(text) => Reply::Error(text),
        ScriptReply::Integer(number) => Reply::Integer(number),
        ScriptReply::Double(number) => Reply::Double(number),
        ScriptReply::Bulk(bytes) => Reply::Bulk(bytes),
        ScriptReply::Array(items) => Reply::Array(items.into_iter().map(from_script).collect()),
        ScriptReply::Map(pairs) => Reply::Map(pairs.into_iter().map(pair).collect()),
    }
}

//! The promises of the keyspace. `tests/redis` compares the replies of its commands with Redis.

mod holds;
mod limits;
mod promises;
mod properties;
mod removals;
mod requests;

use std::time::Duration;

use bytes::Bytes;
use quipu_coordinator::{EffectsOf, Now, Rewritten, StateMachine, StoredRecord};
use quipu_model::TimestampMs;

use crate::{
    Command, Error, Host, Keyspace, Need, Origin, Outcome, Record, Reply, Request, Right, Step,
};

/// Has no right on `secret`, and cannot read `inbox`. `stream` is a stream.
struct User;

impl Host for User {
    fn check(&self, need: Need<'_>) -> Result<(), Error> {
        self.may(need).then_some(()).ok_or(Error("NOPERM".into()))
    }

    fn may(&self, need: Need<'_>) -> bool {
        !matches!(
            need,
            Need::Key(_, _, b"secret")
                | Need::Key(Right::Read, _, b"inbox")
                | Need::Publish(b"secret")
        )
    }

    fn is_stream(&self, key: &[u8]) -> bool {
        key == b"stream"
    }

    fn has_streams(&self) -> bool {
        false
    }

    fn subscribers(&self, _: &[u8]) -> usize {
        0
    }
}

/// `~` stands for a space within a word, and `<N>` for N bytes.
fn command(database: u8, line: &str) -> Command {
    let word = |it: &str| match it.strip_prefix('<').and_then(|it| it.strip_suffix('>')) {
        Some(size) => Bytes::from(vec![b'x'; size.parse().unwrap()]),
        None => it.replace('~', " ").into(),
    };
    Command::new(database, line.split_whitespace().map(word).collect()).unwrap()
}

/// Semicolons separate the commands of a transaction.
fn step(database: u8, line: &str) -> Step {
    match line.contains(';') {
        true => Step::Transaction(
            line.split(';').map(|it| command(database, it)).collect(),
            Vec::new(),
        ),
        false => Step::Command(command(database, line)),
    }
}

/// Returns the lines of RESP3, without the lengths.
fn text(reply: &Reply) -> String {
    let mut bytes = Vec::new();
    reply.write(true, &mut bytes);
    let text = String::from_utf8_lossy(&bytes);
    Vec::from_iter(
        text.lines()
            .filter(|it| !it.starts_with(['$', '*', '%', '~'])),
    )
    .join(" ")
}

/// A keyspace, with all effects since the start of its log.
struct Leader {
    keyspace: Keyspace,
    effects: EffectsOf<Keyspace>,
    now: Now,
    number: u64,
    is_worker: bool,
    /// The state of the worker's connection.
    due: crate::DueJobs,
    /// The limit with which the next leader starts.
    max_bytes: usize,
}

impl Leader {
    fn new() -> Self {
        Self {
            keyspace: Keyspace::new(usize::MAX, 0),
            effects: Default::default(),
            now: Now {
                elapsed: Duration::ZERO,
                wall: TimestampMs::new(1000),
                confirmed: true,
            },
            number: 0,
            is_worker: false,
            due: Default::default(),
            max_bytes: usize::MAX,
        }
    }

    fn limit_to(&mut self, max_bytes: usize) {
        self.max_bytes = max_bytes;
        self.keyspace.set_max_bytes(max_bytes);
    }

    fn send(&mut self, origin: Origin, steps: Vec<Step>) -> Outcome {
        let request = Request {
            origin,
            steps,
            is_worker: self.is_worker,
            due: if self.is_worker {
                self.due
            } else {
                Default::default()
            },
        };
        let request = Request::unpack(request.pack()).unwrap();
        let outcome = self
            .keyspace
            .execute(&request, &User, self.now, &mut self.effects);
        assert_eq!(Outcome::unpack(outcome.pack()).as_ref(), Some(&outcome));
        if self.is_worker || outcome.due != Default::default() {
            self.due = outcome.due;
        }
        outcome
    }

    fn next_origin(&mut self) -> Origin {
        self.number += 1;
        Origin {
            session: 0,
            number: self.number,
            confirmed_below: self.number,
            is_repeat: false,
        }
    }

    fn perform(&mut self, step: Step) -> Reply {
        let origin = self.next_origin();
        self.send(origin, vec![step])
            .replies
            .pop()
            .unwrap_or(Reply::NullArray)
    }

    fn run(&mut self, line: &str) -> String {
        text(&self.perform(step(0, line)))
    }

    /// Lets time pass without a tick.
    fn skip(&mut self, ms: u64) {
        self.now.elapsed += Duration::from_millis(ms);
        self.now.wall = TimestampMs::new(self.now.wall.get() + ms as i64);
    }

    fn advance(&mut self, ms: u64) {
        self.skip(ms);
        while self
            .keyspace
            .next_deadline()
            .is_some_and(|it| it <= self.now.elapsed)
        {
            self.keyspace.tick(self.now, &mut self.effects);
        }
    }

    fn replayed(&self) -> Keyspace {
        let mut keyspace = Keyspace::new(self.max_bytes, self.number << 32);
        for record in &self.effects.records {
            let (key, value) = record.encode();
            assert!(key.len() + value.as_ref().map_or(0, Vec::len) < record.0.size());
            keyspace.replay(
                Record::decode(Some(&key), value.as_deref())
                    .unwrap()
                    .unwrap(),
            );
        }
        keyspace
    }

    fn fail_over(&mut self) {
        let limits = self.keyspace.limits;
        self.keyspace = self.replayed();
        self.keyspace.set_limits(limits);
        self.keyspace
            .on_loaded(self.now, Default::default(), &mut self.effects);
    }

    fn shorten_log(&mut self, mut between_portions: impl FnMut(&mut Self)) {
        let (start, mut cursor) = (self.effects.records.len(), None);
        while let Some(next) = self.keyspace.rewrite(cursor, &mut self.effects) {
            between_portions(self);
            cursor = Some(next);
        }
        self.effects.records.drain(..start);
    }
}

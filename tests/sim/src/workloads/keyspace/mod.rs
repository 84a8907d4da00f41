//! Producers, workers and a subscriber use the keyspace as job frameworks do. Each burst has its
//! own keys, which stay until the end of the run.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `kept` | A confirmed element stays until a client gets it. Only a pop with an unknown outcome can lose one |
//! | `returned` | Without faults, the element of a client that leaves during its pop returns to its list |
//! | `once` | No push, move or pop takes effect twice |
//! | `definite` | An element whose error was definite is not stored |
//! | `atomic` | A transaction or a script has all its effects or none, also after a restore, and lists keep their order |
//! | `published` | A subscriber gets the stored messages in their order, without a gap, until it is disconnected |

mod account;
pub(crate) mod commands;

use std::{sync::Arc, time::Duration};

use futures::future::{BoxFuture, LocalBoxFuture};
use parking_lot::Mutex;
use quipu_broker::{
    BrokerError, Outcome,
    api::{
        Session,
        redis::{Interest, Subscriber, keyspace::Reply},
    },
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::{
    account::{Account, Answer, Stored, elements},
    commands::{execute, execute_until, number, numbers},
};
use super::{Guest, Workload, failure};
use crate::{invariants::Check, trace::note};

/// The commands of each client in a burst.
const COMMANDS: usize = 3;
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// A rewrite needs a log of more than 1 MiB.
const BALLAST_BYTES: usize = 60_000;
const MOVE_SCRIPT: &str = "local\tjob=redis.call('LPOP',KEYS[1])\
                           if(job)then\tredis.call('RPUSH',KEYS[2],job)end;return(job)";

#[derive(Default)]
pub(super) struct Jobs {
    bursts: Mutex<Vec<Arc<Burst>>>,
}

struct Burst {
    id: usize,
    account: Mutex<Account>,
}

impl Jobs {
    fn next_burst(&self) -> Arc<Burst> {
        let mut bursts = self.bursts.lock();
        let burst = Arc::new(Burst {
            id: bursts.len(),
            account: Mutex::default(),
        });
        bursts.push(Arc::clone(&burst));
        burst
    }
}

impl Workload for Jobs {
    fn burst<'a>(&'a self, guest: &'a mut Guest) -> BoxFuture<'a, ()> {
        Box::pin(async move { self.next_burst().run(guest).await })
    }

    fn rewind(&self, to: Instant) {
        for burst in self.bursts.lock().iter() {
            burst.account.lock().rewind(to);
        }
    }

    fn check<'a>(&'a self, guest: &'a mut Guest) -> LocalBoxFuture<'a, Check> {
        Box::pin(async move {
            let complete_burst = async |guest: &mut Guest| {
                let burst = self.next_burst();
                burst.run(guest).await;
                let count = burst.account.lock().messages.len();
                match count >= 2 * COMMANDS {
                    true => Ok(()),
                    false => Err(failure(
                        Outcome::Definite,
                        format!("only {count} messages arrive"),
                    )),
                }
            };
            guest.until("published", complete_burst).await?;
            let bursts = self.bursts.lock().clone();
            for burst in bursts {
                let stored = guest
                    .until("progress", async |it| burst.read(it).await)
                    .await?;
                burst.account.lock().compare(burst.id, &stored)?;
            }
            check_departure(guest).await
        })
    }
}

impl Burst {
    async fn run(&self, guest: &mut Guest) {
        let channel = Interest::Channel(format!("news:{}", self.id).into());
        let subscribing = guest.on_any(|session| subscribe(session, channel));
        let mut subscriber = subscribing.await.ok();
        tokio::join!(
            self.produce(guest.fork()),
            self.produce(guest.fork()),
            self.move_elements(guest.fork()),
            self.pop(guest.fork()),
            self.pop(guest.fork()),
        );
        while let Some(subscriber) = &mut subscriber
            && self.lacks_messages()
            && let Ok(Ok(message)) = tokio::time::timeout(MESSAGE_TIMEOUT, subscriber.next()).await
        {
            let element = number(&message.payload).unwrap_or(usize::MAX);
            self.account
                .lock()
                .messages
                .push(Answer::Element(Instant::now(), element));
        }
    }

    fn lacks_messages(&self) -> bool {
        let account = self.account.lock();
        let heard = elements(&account.messages);
        elements(&account.pushes)
            .iter()
            .any(|it| !heard.contains(it))
    }

    async fn produce(&self, mut guest: Guest) {
        for _ in 0..COMMANDS {
            sleep(guest.rng.millis(0..600)).await;
            let (id, element) = (self.id, self.account.lock().pushes.len());
            let mut lines = vec![
                format!("RPUSH log:{id} {element}"),
                format!("RPUSH waiting:{id} {element}"),
                format!("LPUSH jobs:{id} {element}"),
                format!("SADD set:{id} {element}"),
                format!("ZADD sorted:{id} 1 {element}"),
                format!("HSET hash:{id} {element} x"),
                format!("PUBLISH news:{id} {element}"),
                format!("ECHO {element}"),
            ];
            if guest.brokers.copies_quickly() {
                lines.push(format!(
                    "SET ballast {element}{} PX 5000",
                    "x".repeat(BALLAST_BYTES)
                ));
            }
            self.send(
                &mut guest,
                |it| &mut it.pushes,
                lines,
                CancellationToken::new(),
            )
            .await;
        }
    }

    async fn move_elements(&self, mut guest: Guest) {
        for _ in 0..COMMANDS {
            sleep(guest.rng.millis(0..600)).await;
            let lists = format!("waiting:{0} done:{0}", self.id);
            let line = match guest.rng.per_mille(300) {
                true => format!("EVAL {MOVE_SCRIPT} 2 {lists}"),
                false => format!("BLMOVE {lists} LEFT RIGHT 1"),
            };
            self.send(
                &mut guest,
                |it| &mut it.moves,
                vec![line],
                CancellationToken::new(),
            )
            .await;
        }
    }

    async fn pop(&self, mut guest: Guest) {
        for _ in 1..COMMANDS {
            sleep(guest.rng.millis(0..800)).await;
            // The client leaves during the commit, while it waits, or not at all.
            let max_stay_ms = *guest.rng.pick(&[10, 1000, 1 << 30]);
            let (stay, gone) = (guest.rng.millis(0..max_stay_ms), CancellationToken::new());
            let lines = vec![format!("BRPOP jobs:{} 2", self.id)];
            let mut popping =
                Box::pin(self.send(&mut guest, |it| &mut it.pops, lines, gone.clone()));
            if tokio::time::timeout(stay, &mut popping).await.is_err() {
                gone.cancel();
                popping.await;
            }
        }
    }

    /// Runs a command whose reply names an element, and enters its answer in the account.
    async fn send(
        &self,
        guest: &mut Guest,
        answers: fn(&mut Account) -> &mut Vec<Answer>,
        lines: Vec<String>,
        gone: CancellationToken,
    ) {
        let (index, subject) = (answers(&mut self.account.lock()).len(), lines[0].clone());
        answers(&mut self.account.lock()).push(Answer::Unknown);
        let result = guest.on_any(|it| execute_until(it, lines, gone)).await;
        let result = result.map(|reply| numbers(&reply).pop());
        note!(guest.cluster.trace, "keyspace: {subject}: {result:?}");
        answers(&mut self.account.lock())[index] = match result {
            Ok(Some(element)) => {
                guest.cluster.invariants.count_acknowledged(1);
                Answer::Element(Instant::now(), element)
            }
            Err(error) if error.outcome == Outcome::Indefinite => Answer::Unknown,
            _ => Answer::Nothing(Instant::now()),
        };
    }

    async fn read(&self, guest: &mut Guest) -> Result<Stored, BrokerError> {
        let id = self.id;
        let lists = ["log", "waiting", "done", "jobs"].map(|it| format!("LRANGE {it}:{id} 0 -1"));
        let others = [
            format!("SMEMBERS set:{id}"),
            format!("ZRANGE sorted:{id} 0 -1"),
            format!("HKEYS hash:{id}"),
        ];
        let lines = lists.into_iter().chain(others).collect();
        let Reply::Array(replies) = guest.on_any(|it| execute(it, lines)).await? else {
            return Err(failure(Outcome::Definite, "EXEC has no array"));
        };
        let [log, waiting, done, jobs, collections @ ..]: [_; 7] =
            std::array::from_fn(|at| numbers(&replies[at]));
        Ok(Stored {
            log,
            waiting,
            done,
            jobs,
            collections,
        })
    }
}

/// The account excuses a loss by such a pop, because its node can fail before the return.
async fn check_departure(guest: &mut Guest) -> Check {
    let push = async |guest: &mut Guest| {
        let key = format!("left:{}", guest.rng.next());
        guest
            .on_any(|it| execute(it, vec![format!("RPUSH {key} 1 2")]))
            .await?;
        Ok(key)
    };
    let key = guest.until("progress", push).await?;
    let (stay, gone) = (guest.rng.micros(0..4000), CancellationToken::new());
    let popping =
        guest.on_any(|it| execute_until(it, vec![format!("BRPOP {key} 0")], gone.clone()));
    let (popped, ()) = tokio::join!(popping, async {
        sleep(stay).await;
        gone.cancel();
    });
    note!(guest.cluster.trace, "keyspace: a client leaves: {popped:?}");
    // The pop can still be on its way to the leader.
    sleep(Duration::from_secs(1)).await;
    let is_whole = async |guest: &mut Guest| {
        let stored = guest
            .on_any(|it| execute(it, vec![format!("LRANGE {key} 0 -1")]))
            .await?;
        match [&stored]
            .into_iter()
            .chain(&popped)
            .flat_map(numbers)
            .eq([1, 2])
        {
            true => Ok(()),
            false => Err(failure(
                Outcome::Definite,
                format!("{key} has {stored:?} after {popped:?}"),
            )),
        }
    };
    guest.until("returned", is_whole).await
}

async fn subscribe(session: Session, channel: Interest) -> Result<Subscriber, BrokerError> {
    let mut subscriber = session.redis().subscriber();
    subscriber.subscribe(vec![channel]).await?;
    Ok(subscriber)
}

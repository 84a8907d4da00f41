//! Keeps single commands from running between the steps of a transaction.
//!
//! A hold costs a call to the leader of the keyspace. Only the streams that transactions use need
//! one, so the metadata marks those.

use bytes::Bytes;
use futures::future::{Either, ready};
use quipu_keys::HeldStream;
use quipu_proto::peer::v1::{IsolateStreams, change_request::Change};

use super::{OpenTransaction, RedisCalls, Reply, Services, StreamError, Turn};

impl<'a> RedisCalls<'a> {
    /// Returns requests that are steps of a transaction if `has_hold` is set. They take no turn.
    #[must_use]
    pub fn holding(self, has_hold: bool) -> Self {
        Self { has_hold, ..self }
    }

    /// Makes all nodes wait for the transactions on some streams, and waits for the commands that
    /// have begun before. `open` has their hold, so no other Redis client creates one of them.
    pub fn isolate(self, open: &OpenTransaction, keys: Vec<Bytes>) -> Reply<'a, ()> {
        let era = open.0.era();
        Box::pin(async move {
            let Services {
                node, keys: all, ..
            } = self.services();
            let topic_of = |key: &Bytes| self.locate(key).ok()?.topic;
            // A command that was still running can have created a stream.
            loop {
                if keys.iter().any(|it| topic_of(it).is_none()) {
                    node.controller()?.catch_up().await?;
                }
                let topics = Vec::from_iter(keys.iter().map(topic_of));
                let new = topics.iter().flatten().filter(|it| !it.is_isolated);
                let topic_ids =
                    Vec::from_iter(new.map(|it| Bytes::copy_from_slice(it.id.as_bytes())));
                if !topic_ids.is_empty() {
                    let change = Change::IsolateStreams(IsolateStreams { topic_ids });
                    let controller = node.controller()?;
                    controller
                        .change_and_wait(change, self.session.author())
                        .await?;
                }
                let held = keys.iter().zip(&topics).map(|(key, topic)| HeldStream {
                    key: key.clone(),
                    topic: topic.as_ref().map(|it| it.id),
                });
                all.await_stragglers(era, held.collect()).await?;
                let mut missing = keys.iter().zip(&topics).filter(|it| it.1.is_none());
                if missing.all(|it| topic_of(it.0).is_none()) {
                    return Ok(());
                }
            }
        })
    }

    /// A transaction can be about to create a missing stream.
    fn needs_hold(self, key: &[u8]) -> bool {
        self.locate(key).is_ok_and(|located| {
            match located.topic.filter(|it| !self.is_unclaimed(it)) {
                Some(topic) => topic.is_isolated,
                None => self.services().keys.uses_holds(),
            }
        })
    }

    /// Waits until no transaction has the streams of a command. The caller keeps the turn while the
    /// command runs. The steps of a transaction get none. An error is definite.
    pub fn take_turn(
        self,
        keys: &mut dyn Iterator<Item = &[u8]>,
    ) -> impl Future<Output = Result<Option<Turn>, StreamError>> + Send + use<'a> {
        let mut last = None;
        let keys =
            Vec::from_iter(keys.filter(|it| !self.has_hold && last.replace(*it) != Some(*it)));
        let turn = (!keys.is_empty()).then(|| self.services().keys.turn_without_hold(&keys));
        if !keys.iter().any(|it| self.needs_hold(it)) {
            return Either::Left(ready(Ok(turn)));
        }
        // Any of the streams can get its mark during the wait.
        let keys = Vec::from_iter(keys.into_iter().map(Bytes::copy_from_slice));
        let taking: Reply<'a, Option<Turn>> = Box::pin(async move {
            self.session.caller().check_authenticated()?;
            self.services().node.check_ready()?;
            Ok(Some(self.services().keys.take_turn(keys).await?))
        });
        Either::Right(taking)
    }
}

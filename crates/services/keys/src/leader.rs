//! Serves the keyspace while the replica of this node leads.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_coordinator::Now;
use quipu_keyspace::{
    Error, Host, Keyspace, Limits, Need, Outcome, Reply, Request, Statistics, Step, Ticket,
};
use quipu_metadata::{BrokerError, MetadataImage, Reason, stream_names::topic_of};
use quipu_node::{CoordinatorHandle, Machine, Node, RunningReplica, Runtime};
use quipu_proto::peer::v1::{KeyspaceReply, keyspace_call::Action};

use crate::{
    keys::{KEYS, Keys},
    peer::MAX_WAIT,
    state::{
        audience::Audience,
        client::User,
        replica::{KeysReplica, Leadership},
    },
    statistics::encode,
};

/// The interval at which a request looks whether the waiters before it have popped.
const DELAY_INTERVAL: Duration = Duration::from_millis(2);

/// What the commands of a request see of the cluster.
struct Surroundings<'a> {
    node: &'a Node,
    audience: &'a Audience,
    user: User,
}

impl Host for Surroundings<'_> {
    fn check(&self, need: Need<'_>) -> Result<(), Error> {
        let checked = self.user.as_ref().map_or(Ok(()), |it| it.check(need));
        checked.map_err(|error| Error(format!("NOPERM {error}")))
    }

    fn may(&self, need: Need<'_>) -> bool {
        self.user.as_ref().is_none_or(|it| it.may(need))
    }

    fn subscribers(&self, channel: &[u8]) -> usize {
        self.audience.receivers(channel)
    }

    /// A topic that no Redis client has created leaves its name to the keyspace.
    fn is_stream(&self, key: &[u8]) -> bool {
        let image = self.node.metadata.image();
        topic_of(key).is_ok_and(|name| image.topic(&name).is_some_and(|it| it.enables_stream()))
    }

    fn has_streams(&self) -> bool {
        let image = self.node.metadata.image();
        image.topics().any(|it| it.enables_stream())
    }
}

impl Keys {
    /// Called when a replica starts. If it stores the keyspace, this node serves that while the
    /// replica leads.
    pub fn on_replica_started(self: &Arc<Self>, running: &RunningReplica) {
        if running.partition.key() != KEYS {
            return;
        }
        let (leadership, keys) = (Arc::<Leadership>::default(), Arc::downgrade(self));
        let handle = CoordinatorHandle::<Keyspace>::new(Arc::clone(&leadership) as _);
        let handle = Arc::new(handle.reading_with_full_disk());
        let create = move || {
            let max_bytes = keys.upgrade().map(|it| it.max_keyspace_bytes());
            Keyspace::new(max_bytes.unwrap_or_default(), rand::random())
        };
        let topic = MetadataImage::KEYS_TOPIC;
        let runtime = Runtime::new(self.node.id_and_clock(), topic, running, &handle, create);
        runtime.with_large_state().with_overlapping_writes().spawn();
        let replica = Arc::new(KeysReplica {
            machine: Machine {
                handle,
                changes: leadership.changes.clone(),
                running: running.clone(),
            },
            leadership,
            measured: Mutex::default(),
        });
        *self.replica.write() = Arc::downgrade(&replica);
        self.start_completion(&replica);
        let own = Arc::clone(&replica);
        replica
            .machine
            .start_upkeep("upkeep of the keyspace", move || {
                Box::pin(Arc::clone(&own).tend())
            });
    }

    /// Returns the limit of the keyspace while this node leads it.
    pub fn max_keyspace_bytes(&self) -> usize {
        self.max_bytes_in(&self.node.metadata.image())
    }

    fn max_bytes_in(&self, image: &MetadataImage) -> usize {
        let setting = image.cluster_config.keyspace_bytes;
        setting.map_or(self.default_max_bytes, |it| it as usize)
    }

    /// Returns the limits of values and steps.
    pub fn keyspace_limits(&self) -> Limits {
        let image = self.node.metadata.image();
        let value_bytes = image.cluster_config.value_bytes;
        Limits::new(value_bytes as usize, self.max_bytes_in(&image))
    }

    /// Returns the figures of the last second, if this node leads the keyspace.
    pub fn keyspace_figures(&self) -> Option<Statistics> {
        let replica = self.replica.read().upgrade()?;
        replica.machine.handle.while_active(|| ()).ok()?;
        let (at, mut figures) = replica.measured.lock().clone()?;
        figures.max_bytes = self.max_keyspace_bytes();
        for list in &mut figures.longest_lists {
            list.oldest_age += at.elapsed();
        }
        Some(figures)
    }

    pub(crate) fn keys_replica(&self) -> Result<Arc<KeysReplica>, BrokerError> {
        self.replica.read().upgrade().ok_or_else(|| {
            let message = "the keyspace is starting or stopping on its leader: retry shortly";
            BrokerError::new(Reason::CoordinatorLoading, message)
        })
    }

    /// The request does not run if the future is dropped before its turn.
    pub(crate) async fn execute_here(
        &self,
        request: Arc<Request>,
        user: User,
    ) -> Result<Outcome, BrokerError> {
        let replica = self.keys_replica()?;
        let handle = &replica.machine.handle;
        // A request without steps withdraws an earlier one.
        if request.steps.is_empty() || request.steps.iter().any(Step::writes) {
            handle.check_space()?;
            replica.learn_streams(&self.node).await?;
        }
        let mut ticket = None;
        loop {
            let attempt = self.execute_or_delay(&replica, &request, user.clone(), ticket);
            match attempt.await? {
                ControlFlow::Break(outcome) => return Ok(outcome),
                ControlFlow::Continue(delayed) => ticket = Some(delayed),
            }
            Box::pin(tokio::time::sleep(DELAY_INTERVAL)).await;
        }
    }

    async fn execute_or_delay(
        &self,
        replica: &KeysReplica,
        request: &Arc<Request>,
        user: User,
        ticket: Option<Ticket>,
    ) -> Result<ControlFlow<Outcome, Ticket>, BrokerError> {
        let (handle, limits) = (&replica.machine.handle, self.keyspace_limits());
        let awaited = Arc::new((Arc::clone(request), Arc::clone(&replica.leadership)));
        let (examined, queued) = (Arc::downgrade(&awaited), Arc::downgrade(&awaited));
        let is_slow = move |keyspace: &Keyspace| {
            examined.upgrade().is_some_and(|it| {
                let (request, leadership) = &*it;
                keyspace.is_slow(request) || leadership.audience.is_slow(channel_bytes(request))
            })
        };
        let (node, max_bytes) = (Arc::clone(&self.node), self.max_keyspace_bytes());
        let executing = handle.call_maybe_slow(is_slow, move |keyspace, now, effects| {
            let Some(awaited) = queued.upgrade() else {
                return (ControlFlow::Break(Outcome::default()), false);
            };
            let (request, leadership) = &*awaited;
            if let Some(ticket) = keyspace.delay(request, ticket, now) {
                return (ControlFlow::Continue(ticket), false);
            }
            let (node, audience) = (&*node, &leadership.audience);
            keyspace.set_max_bytes(max_bytes);
            keyspace.set_limits(limits);
            let outcome = keyspace.execute(
                request,
                &Surroundings {
                    node,
                    audience,
                    user,
                },
                now,
                effects,
            );
            if outcome
                .replies
                .iter()
                .any(|it| matches!(it, Reply::Error(_)))
            {
                // The figures count refusals, which leave no record.
                leadership.changes.set(());
            }
            // A pop that is going to wait tells its client nothing.
            let only_waits = outcome.is_blocked && outcome.replies.is_empty();
            (
                ControlFlow::Break(outcome),
                effects.records.is_empty() && !only_waits,
            )
        });
        executing.await
    }

    /// Returns the reply that a step without scripts gets if there are no keys.
    pub(crate) fn try_on_empty(&self, step: Step) -> Reply {
        let request = Request {
            origin: self.numbers.for_read(),
            steps: vec![step],
            is_worker: false,
            due: Default::default(),
        };
        let surroundings = Surroundings {
            node: &self.node,
            audience: &Audience::default(),
            user: None,
        };
        let now = Now {
            elapsed: Duration::ZERO,
            wall: self.node.now(),
            confirmed: true,
        };
        let mut empty = Keyspace::new(self.max_keyspace_bytes(), 0);
        empty.set_limits(self.keyspace_limits());
        let mut outcome = empty.execute(&request, &surroundings, now, &mut Default::default());
        outcome.replies.pop().unwrap_or(Reply::NullArray)
    }
}

/// Returns the size of the names that each subscribed pattern must be matched with.
fn channel_bytes(request: &Request) -> usize {
    let commands = request.steps.iter().flat_map(Step::commands);
    let publishing = commands.filter(|it| it.spec().name == "publish");
    publishing.map(|it| it.words()[1].len() + 1).sum()
}

impl Keys {
    pub(crate) async fn answer_here(&self, action: Action) -> Result<KeyspaceReply, BrokerError> {
        let (replica, mut reply) = (self.keys_replica()?, KeyspaceReply::default());
        let (handle, leadership) = (&replica.machine.handle, Arc::clone(&replica.leadership));
        match action {
            Action::Wait(wait) => replica.wait(wait).await?,
            Action::Listen(listen) => reply = replica.listen(listen, MAX_WAIT).await?,
            // As an event, so that exactly the later messages count the new subscribers.
            Action::Announce(announcement) => {
                let has_patterns = announcement.counts.iter().any(|it| it.is_pattern);
                let announcing = handle.call_maybe_slow(
                    move |_| has_patterns,
                    move |it, _, _| {
                        let is_applied = leadership.audience.apply(announcement);
                        ((!is_applied, it.last_message()), false)
                    },
                );
                (reply.lacks_subscriptions, reply.last_message) = announcing.await?;
            }
            Action::Count(count) => {
                reply.counts = handle
                    .read(move |_| leadership.audience.count(count.channels))
                    .await?;
            }
            Action::Measure(_) => {
                let mut statistics = replica.measure().await?;
                statistics.max_bytes = self.max_keyspace_bytes();
                reply.measurement = Some(encode(statistics));
            }
        }
        Ok(reply)
    }
}

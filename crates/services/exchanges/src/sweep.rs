//! Removes the entries that have outlived their owner, expires unused queues, and completes
//! interrupted operations.

use std::{collections::HashMap, sync::Arc, time::Duration};

use quipu_coordinator::queue::PendingState;
use quipu_model::{NodeId, Offset, PartitionId};
use quipu_proto::internal::v1::{AmqpEntry, amqp_entry::Kind, amqp_queue::State};
use quipu_proto::peer::v1::TopologyVersion;
use tokio::time::{Instant, sleep};

use crate::{
    catalog::TOPOLOGY_KEY,
    delays::is_orphan,
    entries::{cancel, owner_of, remove},
    error::ExchangeError,
    exchanges::Exchanges,
    names::delay_queue,
    queue::Queue,
    queue_entries::TOUCHES_PER_EXPIRY,
    seal::SEAL_TIMEOUT,
};

const INTERVAL: Duration = Duration::from_millis(500);
/// The time after which the queues and the consumers of an unreachable node end.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that a client's node has to complete the creation or the deletion of a queue.
const TAKEOVER_DELAY: Duration = Duration::from_secs(30);

/// The entries that need work if they stay as they are, with their numbers and the time since then.
#[derive(Default)]
struct Suspects {
    entries: HashMap<String, (u64, Instant)>,
    /// The topology and the metadata in which this node has last checked all replicated queues.
    checked: Option<(TopologyVersion, Offset)>,
    /// The topology of the last sweep, and those of its entries that have an owner or are suspect.
    watched: (Option<TopologyVersion>, Vec<String>),
}

impl Exchanges {
    pub(crate) async fn sweep(&self) {
        self.topology.copy.created().await;
        let mut suspects = Suspects::default();
        loop {
            sleep(INTERVAL).await;
            self.volatile.remove_unlisted(&self.topology.read());
            for (key, entry, was_missing) in self.due_entries(&mut suspects) {
                if let Err(error) = Box::pin(self.tend(key, entry, was_missing)).await {
                    tracing::debug!(error = ?error.message, "an entry of the AMQP topology stays until the next sweep");
                }
            }
        }
    }

    /// Returns the entries that need work, and whether the reason is a missing topic.
    fn due_entries(&self, suspects: &mut Suspects) -> Vec<(String, AmqpEntry, bool)> {
        let coordinates = self.node.leader_of(TOPOLOGY_KEY) == Some(self.node.id);
        let (before, now, topology) = (
            std::mem::take(&mut suspects.entries),
            Instant::now(),
            self.topology.read(),
        );
        let state = coordinates.then(|| (topology.version, *self.node.metadata.applied().borrow()));
        let is_checked = std::mem::replace(&mut suspects.checked, state) == state;
        let (version, watched) = std::mem::take(&mut suspects.watched);
        suspects.watched.0 = Some(topology.version);
        // Only a change of the topology or of the metadata makes another entry suspect.
        let entries: Vec<_> = match is_checked && version == Some(topology.version) {
            true => watched
                .iter()
                .filter_map(|key| topology.entries.get_key_value(key))
                .collect(),
            false => topology.entries.iter().collect(),
        };
        let mut due = Vec::new();
        for (key, entry) in entries {
            let mut is_missing = false;
            let patience =
                match (owner_of(entry), &entry.kind) {
                    (Some((owner, id)), Some(kind)) if owner.node == self.owner.node => {
                        let exists = match kind {
                            Kind::Queue(_) => self.volatile.contains(id),
                            _ => self.consumers.contains(id),
                        };
                        (!exists).then_some(Duration::ZERO)
                    }
                    _ if !coordinates => None,
                    (Some((owner, _)), _) => (!self
                        .node
                        .node_addresses
                        .is_reachable(NodeId::new(owner.node)))
                    .then_some(UNREACHABLE_TIMEOUT),
                    (None, _) if is_checked && !before.contains_key(key) => None,
                    (None, Some(Kind::Queue(it))) => topology
                        .queue(&entry.vhost, &it.name)
                        .and_then(|queue| match () {
                            () if !queue.is_live() => Some(TAKEOVER_DELAY),
                            () if queue.stored.is_sealed => Some(SEAL_TIMEOUT),
                            () if !self.is_stored(&queue) => {
                                is_missing = true;
                                Some(INTERVAL)
                            }
                            () if is_orphan(&topology, &queue) => Some(TAKEOVER_DELAY),
                            () if topology.count_consumers(&queue) > 0 => None,
                            () => queue.options.expires.map(|it| it + it / TOUCHES_PER_EXPIRY),
                        }),
                    (None, Some(Kind::Exchange(it))) if self.needs_delay_queue(it) => {
                        let queue = topology.queue(&entry.vhost, &delay_queue(&it.name));
                        queue.is_none().then_some(INTERVAL)
                    }
                    _ => None,
                };
            if patience.is_some() || owner_of(entry).is_some() {
                suspects.watched.1.push(key.clone());
            }
            let Some(patience) = patience else { continue };
            let since = before
                .get(key)
                .filter(|it| it.0 == entry.number)
                .map_or(now, |it| it.1);
            suspects.entries.insert(key.clone(), (entry.number, since));
            if now - since >= patience {
                due.push((key.clone(), entry.clone(), is_missing));
            }
        }
        due
    }

    /// A queue whose dead letters cannot leave stays usable instead of blocking its name.
    async fn owes_letters(&self, queue: &Queue) -> Result<bool, ExchangeError> {
        Ok(queue.check_readable().is_ok()
            && self.queues.queue_length(&queue.resource).await?.dead > 0)
    }

    /// A consumer of another protocol has no entry, but its locks or its subscription show it.
    async fn has_foreign_consumer(&self, queue: &Queue) -> Result<bool, ExchangeError> {
        if self.queues.has_subscription(&queue.resource) {
            return Ok(true);
        }
        if self.counts(queue, false).await?.locked == 0 {
            return Ok(false);
        }
        let pending = self
            .queues
            .list_pending(&queue.resource, PartitionId::new(0), Offset::ZERO)
            .await?;
        Ok(pending.iter().any(|it| {
            matches!(&it.state, PendingState::Locked(member, _)
                if !member.as_str().starts_with(Queue::MEMBER_PREFIX))
        }))
    }

    async fn tend(
        &self,
        key: String,
        entry: AmqpEntry,
        was_missing: bool,
    ) -> Result<(), ExchangeError> {
        let removal = match owner_of(&entry) {
            // The consumers of another process have ended with their node.
            Some((owner, _)) if owner == self.owner && !self.node.drain.has_begun() => {
                cancel(key, Some(entry.number))
            }
            _ => remove(key, Some(entry.number)),
        };
        let queue = match entry.kind {
            Some(Kind::Queue(it)) if it.owner.is_none() => {
                Arc::new(Queue::new(&entry.vhost, it, entry.number)?)
            }
            Some(Kind::Exchange(it)) => {
                return self.provide_delay_queue(&entry.vhost, &it, None).await;
            }
            _ => return Ok(self.topology.change(removal).await.map(drop)?),
        };
        self.topology.refresh().await?;
        if self
            .topology
            .read()
            .queue(&queue.vhost, queue.name())
            .is_none_or(|it| it.number != queue.number)
        {
            return Ok(());
        }
        match queue.stored.state() {
            State::Creating => drop(self.complete_creation(queue, None).await?),
            State::Deleting => self.complete_deletion(&queue, None).await?,
            State::Live if queue.stored.is_sealed => {
                let opening = self.topology.store_entry(&queue, |it| it.is_sealed = false);
                opening.await?;
            }
            State::Live if was_missing => {
                if self.is_abandoned(&queue).await? {
                    self.topology.change(removal).await?;
                }
            }
            State::Live if is_orphan(&self.topology.read(), &queue) => {
                self.end_orphan(&queue).await?
            }
            State::Live => {
                // The condition of the change protects a queue that was used a moment ago.
                let is_unused = queue.options.expires.is_some()
                    && self.topology.read().count_consumers(&queue) == 0;
                if is_unused && self.has_foreign_consumer(&queue).await? {
                    self.topology.store_entry(&queue, |_| ()).await?;
                } else if is_unused
                    && !self.owes_letters(&queue).await?
                    && self
                        .topology
                        .store_entry(&queue, |it| it.set_state(State::Deleting))
                        .await?
                {
                    tracing::info!(topic = %queue.resource.topic, "an AMQP queue is deleted, because its x-expires has passed");
                    self.delete_queue(&queue, None).await?;
                }
            }
        }
        Ok(())
    }
}

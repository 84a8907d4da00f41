//! A node's copy of the topology, with the indexes that routing needs.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use quipu_coordinator::group::GroupId;
use quipu_node::detached;
use quipu_proto::{
    internal::v1::{
        AmqpBinding, AmqpConsumer, AmqpEntry, AmqpExchange, AmqpPolicy, amqp_entry::Kind,
    },
    peer::v1::TopologyChange,
};

use tokio::sync::watch;

use crate::{
    entries::queue_key,
    name_pattern::NamePattern,
    names::{DEFAULT_VHOST, PREDEFINED},
    patterns::Patterns,
    queue::Queue,
};

#[derive(Debug)]
pub(crate) struct Topology {
    pub(crate) entries: BTreeMap<String, AmqpEntry>,
    vhosts: HashMap<String, Vhost>,
    /// The replicated queues.
    pub(crate) by_group: HashMap<GroupId, Arc<Queue>>,
    /// Notifies of changes of a queue and its consumers, by the key of the queue.
    watchers: HashMap<String, watch::Sender<()>>,
}

#[derive(Debug)]
pub(crate) struct Vhost {
    pub(crate) exchanges: HashMap<String, AmqpExchange>,
    /// Includes the queues that are being created or deleted.
    pub(crate) queues: HashMap<String, Arc<Queue>>,
    /// By the name of their source.
    pub(crate) bindings: HashMap<String, Bindings>,
    /// By queue, the oldest first.
    pub(crate) consumers: HashMap<String, BTreeMap<u64, AmqpConsumer>>,
    /// The nodes of the consumers: by queue, and then by priority and the number of the entry.
    ranked: HashMap<String, BTreeMap<(i64, u64), u64>>,
    pub(crate) policies: BTreeMap<String, (AmqpPolicy, NamePattern)>,
}

#[derive(Debug, Default)]
pub(crate) struct Bindings {
    /// By binding key, and then by the number of the entry.
    pub(crate) by_key: HashMap<String, BTreeMap<u64, AmqpBinding>>,
    pub(crate) patterns: Patterns,
}

impl Default for Vhost {
    fn default() -> Self {
        let exchange = |(name, kind): (&str, &str)| AmqpExchange {
            name: name.to_owned(),
            r#type: kind.to_owned(),
            durable: true,
            ..AmqpExchange::default()
        };
        Self {
            exchanges: PREDEFINED
                .map(exchange)
                .map(|it| (it.name.clone(), it))
                .into(),
            queues: HashMap::new(),
            bindings: HashMap::new(),
            consumers: HashMap::new(),
            ranked: HashMap::new(),
            policies: BTreeMap::new(),
        }
    }
}

impl Default for Topology {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            vhosts: HashMap::from([(DEFAULT_VHOST.to_owned(), Vhost::default())]),
            by_group: HashMap::new(),
            watchers: HashMap::new(),
        }
    }
}

impl Topology {
    pub(crate) fn vhost(&self, name: &str) -> Option<&Vhost> {
        self.vhosts.get(name)
    }

    pub(crate) fn vhosts(&self) -> BTreeMap<&String, &Vhost> {
        self.vhosts.iter().collect()
    }

    pub(crate) fn queue(&self, vhost: &str, name: &str) -> Option<Arc<Queue>> {
        self.vhost(vhost)?.queues.get(name).cloned()
    }

    /// Returns the consumers of a replicated queue, the oldest first.
    pub(crate) fn consumers(&self, queue: &Queue) -> impl Iterator<Item = &AmqpConsumer> {
        let all = self
            .vhost(&queue.vhost)
            .and_then(|it| it.consumers.get(queue.name()));
        all.into_iter().flat_map(BTreeMap::values)
    }

    pub(crate) fn count_consumers(&self, queue: &Queue) -> usize {
        let all = self
            .vhost(&queue.vhost)
            .and_then(|it| it.consumers.get(queue.name()));
        all.map_or(0, BTreeMap::len)
    }

    pub(crate) fn has_higher_consumer(&self, queue: &Queue, priority: i64) -> bool {
        let all = self
            .vhost(&queue.vhost)
            .and_then(|it| it.ranked.get(queue.name()));
        let highest = all.and_then(BTreeMap::last_key_value);
        highest.is_some_and(|((it, _), _)| *it > priority)
    }

    /// Returns the nodes on which a replicated queue has consumers with a higher priority.
    pub(crate) fn outranking_nodes(&self, queue: &Queue, priority: i64) -> Vec<u64> {
        let all = self
            .vhost(&queue.vhost)
            .and_then(|it| it.ranked.get(queue.name()));
        let higher = all
            .into_iter()
            .flat_map(|it| it.range((priority, u64::MAX)..));
        Vec::from_iter(higher.map(|it| *it.1).collect::<BTreeSet<_>>())
    }

    pub(crate) fn watch(&mut self, queue: &Queue) -> watch::Receiver<()> {
        if self.watchers.len() == self.watchers.capacity() {
            self.watchers.retain(|_, it| it.receiver_count() > 0);
        }
        self.watchers
            .entry(queue_key(&queue.vhost, queue.name()))
            .or_default()
            .subscribe()
    }

    /// If the changes are complete, all other entries are gone.
    pub(crate) fn apply(&mut self, changes: Vec<TopologyChange>, is_complete: bool) {
        if is_complete {
            let present: std::collections::HashSet<_> = changes.iter().map(|it| &it.key).collect();
            let gone: Vec<_> = self
                .entries
                .keys()
                .filter(|it| !present.contains(it))
                .cloned()
                .collect();
            gone.into_iter().for_each(|key| self.set(key, None));
        }
        for change in changes {
            self.set(change.key, change.entry);
        }
    }

    pub(crate) fn set(&mut self, key: String, entry: Option<AmqpEntry>) {
        if self.entries.get(&key) == entry.as_ref() {
            return;
        }
        if let Some(before) = self.entries.remove(&key) {
            self.unindex(&before);
            self.notify(&before);
        }
        if let Some(entry) = entry.map(detached) {
            self.index(entry.clone());
            self.notify(&entry);
            self.entries.insert(key, entry);
        }
    }

    fn notify(&self, entry: &AmqpEntry) {
        let queue = match &entry.kind {
            Some(Kind::Queue(it)) => &it.name,
            Some(Kind::Consumer(it)) => &it.queue,
            _ => return,
        };
        if let Some(watcher) = self.watchers.get(&queue_key(&entry.vhost, queue)) {
            watcher.send_replace(());
        }
    }

    fn index(
        &mut self,
        AmqpEntry {
            number,
            vhost: name,
            kind,
        }: AmqpEntry,
    ) {
        let vhost = self.vhosts.entry(name.clone()).or_default();
        match kind {
            Some(Kind::Exchange(it)) => drop(vhost.exchanges.insert(it.name.clone(), it)),
            Some(Kind::Queue(it)) => match Queue::new(&name, it, number).map(Arc::new) {
                Ok(queue) => {
                    if queue.volatile_on().is_none() {
                        self.by_group
                            .insert(queue.resource.group.clone(), Arc::clone(&queue));
                    }
                    vhost.queues.insert(queue.name().to_owned(), queue);
                }
                Err(error) => {
                    tracing::error!(error = ?error.message, "a stored AMQP queue is invalid, and this node does not serve it")
                }
            },
            Some(Kind::Binding(it)) => {
                let bindings = vhost.bindings.entry(it.source.clone()).or_default();
                bindings.patterns.insert(&it.routing_key);
                bindings
                    .by_key
                    .entry(it.routing_key.clone())
                    .or_default()
                    .insert(number, it);
            }
            Some(Kind::Consumer(it)) => {
                let ranked = vhost.ranked.entry(it.queue.clone()).or_default();
                ranked.insert((it.priority, number), it.owner.map_or(0, |it| it.node));
                let consumers = vhost.consumers.entry(it.queue.clone()).or_default();
                consumers.insert(number, it);
            }
            Some(Kind::Policy(it)) => vhost
                .policies
                .extend(NamePattern::new(&it.pattern).map(|regex| (it.name.clone(), (it, regex)))),
            Some(Kind::Root(_)) | None => {}
        }
    }

    fn unindex(&mut self, entry: &AmqpEntry) {
        let Some(vhost) = self.vhosts.get_mut(&entry.vhost) else {
            return;
        };
        match &entry.kind {
            Some(Kind::Exchange(it)) => drop(vhost.exchanges.remove(&it.name)),
            Some(Kind::Queue(it)) => {
                if let Some(queue) = vhost.queues.remove(&it.name) {
                    self.by_group.remove(&queue.resource.group);
                }
            }
            Some(Kind::Binding(it)) => {
                let Some(bindings) = vhost.bindings.get_mut(&it.source) else {
                    return;
                };
                if remove_numbered(&mut bindings.by_key, &it.routing_key, entry.number) {
                    bindings.patterns.remove(&it.routing_key);
                }
                if bindings.by_key.is_empty() {
                    vhost.bindings.remove(&it.source);
                }
            }
            Some(Kind::Consumer(it)) => {
                remove_numbered(&mut vhost.ranked, &it.queue, (it.priority, entry.number));
                remove_numbered(&mut vhost.consumers, &it.queue, entry.number);
            }
            Some(Kind::Policy(it)) => drop(vhost.policies.remove(&it.name)),
            Some(Kind::Root(_)) | None => {}
        }
    }
}

/// Returns whether the entry was the last one with its name.
fn remove_numbered<N: Ord + Copy, T>(
    all: &mut HashMap<String, BTreeMap<N, T>>,
    name: &str,
    number: N,
) -> bool {
    let was_last = all
        .get_mut(name)
        .is_some_and(|it| it.remove(&number).is_some() && it.is_empty());
    was_last && all.remove(name).is_some()
}

//! The state machine that stores the topology.
//!
//! The node of a client decides what a request means, and sends a change with the state that it
//! expects. The catalog orders these changes, and ends each entry with those that it depends on.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use prost::Message as _;
use quipu_coordinator::{DecodeError, EffectsOf, Now, StateMachine, StoredRecord, TopicsView};
use quipu_metadata::{BrokerError, MetadataImage, Reason};
use quipu_model::{PartitionId, PartitionKey};
use quipu_node::{CatalogReply, CatalogRequest, Journal, PeerChannel, PeerReply, detached};
use quipu_proto::{
    internal::v1::{AmqpEntry, amqp_entry::Kind, amqp_queue::State},
    peer::v1::{
        CreateAmqpTopic, TopologyChange, TopologyRequest, change_request::Change,
        exchanges_client::ExchangesClient,
    },
};

use crate::{
    entries::{exchange_key, parents, put, remove},
    topology::Topology,
};

pub(crate) const TOPOLOGY_KEY: PartitionKey = PartitionKey {
    topic: MetadataImage::AMQP_TOPIC_ID,
    partition: PartitionId::new(0),
};
/// Every node keeps the whole topology in memory.
const MAX_BYTES: usize = 64 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// The number of an entry is at least this multiple of its time in milliseconds.
pub(crate) const NUMBERS_PER_MS: u64 = 1000;

#[derive(Debug)]
pub(crate) struct Catalog {
    entries: BTreeMap<String, AmqpEntry>,
    children: HashMap<String, BTreeSet<String>>,
    bytes: usize,
    last_number: u64,
    journal: Journal<TopologyChange>,
}

#[derive(Debug)]
pub(crate) struct Stored(TopologyChange);

impl StoredRecord for Stored {
    fn encode(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        (
            self.0.key.clone().into_bytes(),
            self.0.entry.as_ref().map(AmqpEntry::encode_to_vec),
        )
    }

    fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Option<Self>, DecodeError> {
        let key = str::from_utf8(key.ok_or(DecodeError::MissingKey)?)
            .map_err(|_| DecodeError::InvalidField("the key"))?;
        let entry = value.map(AmqpEntry::decode).transpose()?;
        if entry.as_ref().is_some_and(|it| it.kind.is_none()) {
            return Err(DecodeError::UnknownKeyKind);
        }
        Ok((!key.is_empty()).then(|| {
            Self(TopologyChange {
                entry,
                ..remove(key.to_owned(), None)
            })
        }))
    }
}

impl StateMachine for Catalog {
    type Record = Stored;
    type Reply = Infallible;
    /// The topology has changed.
    type Notification = ();

    fn replay(&mut self, Stored(change): Stored) {
        self.set(change.key, change.entry);
    }

    fn on_loaded(&mut self, _: Now, _: Arc<TopicsView>, _: &mut EffectsOf<Self>) {}

    fn topics_changed(&mut self, _: Now, _: Arc<TopicsView>, _: &mut EffectsOf<Self>) {}

    fn next_deadline(&self) -> Option<Duration> {
        None
    }

    fn tick(&mut self, _: Now, _: &mut EffectsOf<Self>) {}
}

fn size_of_entry(entry: &AmqpEntry) -> usize {
    ENTRY_OVERHEAD_BYTES + entry.encoded_len()
}

/// Returns what bindings and consumers refer to, or `None` if the entry cannot have any.
fn identity(entry: &AmqpEntry) -> Option<u64> {
    match entry.kind.as_ref()? {
        Kind::Queue(it) => (it.state() != State::Deleting).then_some(it.id),
        _ => Some(0),
    }
}

fn source_of(entry: &AmqpEntry) -> Option<String> {
    match &entry.kind {
        Some(Kind::Binding(it)) => Some(exchange_key(&entry.vhost, &it.source)),
        _ => None,
    }
}

impl Catalog {
    /// `coordinator` must differ from that of each earlier catalog, and from 0.
    pub(crate) fn new(coordinator: u64) -> Self {
        Self {
            entries: BTreeMap::new(),
            children: HashMap::new(),
            bytes: 0,
            last_number: 0,
            journal: Journal::new(coordinator),
        }
    }

    /// Applies a change. Returns `false` if the state is not the expected one.
    fn change(
        &mut self,
        now: Now,
        change: TopologyChange,
        effects: &mut EffectsOf<Self>,
    ) -> Result<bool, BrokerError> {
        let TopologyChange {
            key,
            expected,
            entry,
            is_cancel,
        } = change;
        let before = self.entries.get(&key);
        let has_parents = |entry| {
            parents(entry)
                .iter()
                .all(|it| self.entries.get(it).and_then(identity).is_some())
        };
        if expected.is_some_and(|it| it != before.map_or(0, |it| it.number))
            || !entry.iter().all(has_parents)
        {
            return Ok(false);
        }
        let Some(mut entry) = entry else {
            let queues = before.filter(|_| is_cancel).map(parents);
            self.remove(vec![key], effects);
            if let Some(deletion) = queues
                .iter()
                .flatten()
                .find_map(|it| self.auto_deletion(it))
            {
                self.change(now, deletion, effects)?;
            }
            return Ok(true);
        };
        if before.is_none() && self.bytes + size_of_entry(&entry) > MAX_BYTES {
            let message = format!(
                "the AMQP topology has reached {MAX_BYTES} bytes: delete bindings, queues or exchanges"
            );
            return Err(BrokerError::new(Reason::GroupLimit, message));
        }
        if before.and_then(identity) != identity(&entry) {
            self.remove(self.children_of(&key), effects);
        }
        // With the time, a number does not return after the deletion of the newest entry.
        entry.number = (self.last_number + 1).max(now.wall.get().unsigned_abs() * NUMBERS_PER_MS);
        self.store(key, Some(detached(entry)), effects);
        Ok(true)
    }

    /// Returns the change that begins to delete an auto-delete queue without consumers.
    fn auto_deletion(&self, key: &str) -> Option<TopologyChange> {
        let entry = self.entries.get(key)?;
        let Some(Kind::Queue(queue)) = &entry.kind else {
            return None;
        };
        let kind_of = |key: &String| self.entries.get(key)?.kind.as_ref();
        let mut children = self.children.get(key).into_iter().flatten().map(kind_of);
        if !queue.auto_delete || children.any(|it| matches!(it, Some(Kind::Consumer(_)))) {
            return None;
        }
        let mut queue = queue.clone();
        queue.set_state(State::Deleting);
        Some(put(&entry.vhost, Kind::Queue(queue), None))
    }

    fn children_of(&self, key: &str) -> Vec<String> {
        self.children
            .get(key)
            .into_iter()
            .flatten()
            .cloned()
            .collect()
    }

    fn remove(&mut self, mut keys: Vec<String>, effects: &mut EffectsOf<Self>) {
        let mut sources = BTreeSet::new();
        while let Some(key) = keys.pop().or_else(|| self.take_unbound(&mut sources)) {
            let Some(entry) = self.entries.get(&key) else {
                continue;
            };
            sources.extend(source_of(entry));
            keys.extend(self.children_of(&key));
            self.store(key, None, effects);
        }
    }

    /// Returns an auto-delete exchange that has lost its last binding.
    fn take_unbound(&self, sources: &mut BTreeSet<String>) -> Option<String> {
        std::iter::from_fn(|| sources.pop_first()).find(|key| {
            let kind = self.entries.get(key).and_then(|it| it.kind.as_ref());
            let mut bindings = self.children.get(key).into_iter().flatten();
            matches!(kind, Some(Kind::Exchange(it)) if it.auto_delete)
                && !bindings
                    .any(|it| self.entries.get(it).and_then(source_of).as_ref() == Some(key))
        })
    }

    fn store(&mut self, key: String, entry: Option<AmqpEntry>, effects: &mut EffectsOf<Self>) {
        self.set(key.clone(), entry.clone());
        let change = TopologyChange {
            entry,
            ..remove(key, None)
        };
        self.journal.push(change.clone(), change.encoded_len());
        effects.records.push(Stored(change));
        effects.notifications.resize(1, ());
    }

    fn set(&mut self, key: String, entry: Option<AmqpEntry>) {
        if let Some(before) = self.entries.remove(&key) {
            self.bytes -= size_of_entry(&before);
            for parent in parents(&before) {
                let siblings = self.children.get_mut(&parent);
                if siblings.is_some_and(|it| it.remove(&key) && it.is_empty()) {
                    self.children.remove(&parent);
                }
            }
        }
        if let Some(entry) = entry {
            self.bytes += size_of_entry(&entry);
            self.last_number = self.last_number.max(entry.number);
            for parent in parents(&entry) {
                self.children.entry(parent).or_default().insert(key.clone());
            }
            self.entries.insert(key, entry);
        }
    }
}

impl quipu_node::Catalog for Catalog {
    type Command = TopologyChange;
    type Change = TopologyChange;
    type Contents = Topology;

    const NAME: &'static str = "the AMQP topology";
    const TOPIC: &'static str = MetadataImage::AMQP_TOPIC;
    const KEY: PartitionKey = TOPOLOGY_KEY;

    fn creation() -> Change {
        Change::CreateAmqpTopic(CreateAmqpTopic {})
    }

    fn execute(
        &mut self,
        now: Now,
        change: TopologyChange,
        effects: &mut EffectsOf<Self>,
    ) -> Result<bool, BrokerError> {
        self.change(now, change, effects)
    }

    fn journal(&self) -> &Journal<TopologyChange> {
        &self.journal
    }

    fn entries(&self) -> Vec<TopologyChange> {
        let whole = |(key, entry): (&String, &AmqpEntry)| TopologyChange {
            entry: Some(entry.clone()),
            ..remove(key.clone(), None)
        };
        self.entries.iter().map(whole).collect()
    }

    fn update(topology: &mut Topology, changes: Vec<TopologyChange>, is_complete: bool) {
        topology.apply(changes, is_complete);
    }

    fn send(
        channel: PeerChannel,
        request: CatalogRequest<TopologyChange>,
    ) -> BoxFuture<'static, PeerReply<CatalogReply<TopologyChange>>> {
        let request = TopologyRequest {
            known: Some(request.known),
            waits: request.waits,
            change: request.command,
            node: request.node,
        };
        Box::pin(async move {
            let mut client = ExchangesClient::new(channel).max_decoding_message_size(usize::MAX);
            let response = client.topology(request).await?.into_inner();
            let reply = CatalogReply {
                is_refused: response.is_refused,
                version: response.version.unwrap_or_default(),
                is_complete: response.is_complete,
                changes: response.changes,
                leases_ms: response.leases_ms,
            };
            Ok(response.error.map_or(Ok(reply), |it| Err(it.into())))
        })
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::TimestampMs;
    use quipu_node::Catalog as _;
    use quipu_proto::{
        internal::v1::{AmqpBinding, AmqpConsumer, AmqpExchange, AmqpQueue},
        peer::v1::TopologyVersion,
    };

    use super::*;
    use crate::entries::{cancel, consumer_key, queue_key};

    struct Logged(Catalog, Vec<Stored>);

    impl Logged {
        fn change(&mut self, change: TopologyChange) -> bool {
            let now = Now {
                elapsed: Duration::ZERO,
                wall: TimestampMs::new(1),
                confirmed: true,
            };
            let mut effects = EffectsOf::<Catalog>::default();
            let is_applied = self.0.change(now, change, &mut effects).unwrap();
            self.1.extend(effects.records);
            is_applied
        }
    }

    fn exchange(name: &str, auto_delete: bool) -> TopologyChange {
        put(
            "/",
            Kind::Exchange(AmqpExchange {
                name: name.to_owned(),
                auto_delete,
                ..AmqpExchange::default()
            }),
            Some(0),
        )
    }

    fn queue(id: u64, expected: Option<u64>) -> TopologyChange {
        put(
            "/",
            Kind::Queue(AmqpQueue {
                name: "q".to_owned(),
                id,
                ..AmqpQueue::default()
            }),
            expected,
        )
    }

    fn binding(source: &str, destination: &str) -> TopologyChange {
        let (source, is_to_exchange) = (source.to_owned(), destination != "q");
        put(
            "/",
            Kind::Binding(AmqpBinding {
                source,
                destination: destination.to_owned(),
                is_to_exchange,
                ..AmqpBinding::default()
            }),
            None,
        )
    }

    #[test]
    fn a_deletion_ends_the_bindings_and_the_auto_delete_exchanges_behind_them() {
        let mut log = Logged(Catalog::new(1), Vec::new());
        assert!(!log.change(binding("near", "q")));
        for change in [
            exchange("kept", false),
            exchange("far", true),
            exchange("near", true),
            queue(1, Some(0)),
            binding("kept", "far"),
            binding("far", "near"),
            binding("near", "q"),
        ] {
            assert!(log.change(change));
        }
        assert!(!log.change(queue(2, Some(0))));
        assert!(log.change(queue(1, None)));
        assert_eq!(log.0.entries.len(), 7);
        assert!(log.change(remove(queue_key("/", "q"), None)));
        assert_eq!(
            log.0.entries.keys().collect::<Vec<_>>(),
            [&exchange_key("/", "kept")]
        );
        let mut replayed = Catalog::new(2);
        for (key, value) in log.1.iter().map(Stored::encode) {
            replayed.replay(
                Stored::decode(Some(&key), value.as_deref())
                    .unwrap()
                    .unwrap(),
            );
        }
        assert_eq!(
            (replayed.entries, replayed.bytes),
            (log.0.entries, log.0.bytes)
        );
        assert!(replayed.children.is_empty());
    }

    #[test]
    fn only_the_last_client_that_leaves_ends_an_auto_delete_queue() {
        let mut log = Logged(Catalog::new(1), Vec::new());
        let queue = AmqpQueue {
            name: "q".to_owned(),
            auto_delete: true,
            ..AmqpQueue::default()
        };
        let consumer = |id| {
            let consumer = AmqpConsumer {
                queue: "q".to_owned(),
                id,
                ..AmqpConsumer::default()
            };
            put("/", Kind::Consumer(consumer), Some(0))
        };
        for change in [
            put("/", Kind::Queue(queue), None),
            binding("amq.topic", "q"),
            consumer(1),
            remove(consumer_key("/", 1), None),
            consumer(2),
            consumer(3),
            cancel(consumer_key("/", 2), None),
            cancel(consumer_key("/", 2), None),
            consumer(4),
            cancel(consumer_key("/", 4), None),
            cancel(consumer_key("/", 3), None),
        ] {
            assert!(log.change(change));
        }
        assert!(!log.change(consumer(5)));
        assert_eq!(Vec::from_iter(log.0.entries.values().map(identity)), [None]);
    }

    #[test]
    fn a_new_queue_does_not_inherit_the_bindings_of_its_name() {
        let mut log = Logged(Catalog::new(1), Vec::new());
        for change in [queue(1, None), binding("amq.topic", "q"), queue(2, None)] {
            assert!(log.change(change));
        }
        assert_eq!(log.0.entries.len(), 1);
        let since = |coordinator, changes| {
            log.0.since(TopologyVersion {
                coordinator,
                changes,
            })
        };
        assert_eq!(
            (since(1, 2).is_complete, since(1, 2).changes.len()),
            (false, 2)
        );
        assert_eq!(
            (since(9, 2).is_complete, since(9, 2).changes.len()),
            (true, 1)
        );
    }
}

//! Chooses queues, their arguments and their bindings.

use quipu_broker::api::amqp::{Table, TableWriter, Value};

use crate::rng::Rng;

/// The exchange of the lasting queues that are no targets of dead letters.
pub(super) const ENTRY: &str = "entry";
/// All exchanges are direct, and a message keeps its key when it dies.
pub(super) const KEYS: [&str; 2] = ["a", "b"];
const LASTING_QUEUES: usize = 5;

/// A queue with its binding. Each queue has one source, so a message has one path to it.
#[derive(Clone, Debug, Default)]
pub(super) struct Rules {
    pub(super) name: String,
    pub(super) source: String,
    pub(super) keys: Vec<&'static str>,
    pub(super) dead_letter_exchange: Option<String>,
    pub(super) ttl_ms: Option<u64>,
    pub(super) expires_ms: Option<u64>,
    pub(super) max_length: Option<u64>,
    pub(super) max_bytes: Option<u64>,
    pub(super) overflow: Option<&'static str>,
    pub(super) delivery_limit: Option<u64>,
    pub(super) max_priority: Option<u64>,
    pub(super) has_single_consumer: bool,
    pub(super) is_volatile: bool,
    pub(super) auto_delete: bool,
    /// Whether it has no consumer until the faults have ended.
    pub(super) is_neglected: bool,
}

impl Rules {
    /// Returns a queue without limits that receives all messages of its source.
    pub(super) fn plain(name: String, source: String) -> Self {
        Self {
            name,
            source,
            keys: KEYS.into(),
            ..Self::default()
        }
    }

    pub(super) fn drops_its_head(&self) -> bool {
        self.max_length.or(self.max_bytes).is_some() && self.overflow.is_none()
    }

    pub(super) fn forwards_refused(&self) -> bool {
        self.overflow == Some("reject-publish-dlx")
    }

    pub(super) fn arguments(&self) -> Table {
        let number = |it: Option<u64>| it.map(|it| Value::integer(it.cast_signed()));
        let exchange = self.dead_letter_exchange.clone();
        let all = [
            ("x-dead-letter-exchange", exchange.map(Value::text)),
            ("x-message-ttl", number(self.ttl_ms)),
            ("x-expires", number(self.expires_ms)),
            ("x-max-length", number(self.max_length)),
            ("x-max-length-bytes", number(self.max_bytes)),
            ("x-overflow", self.overflow.map(Value::text)),
            ("x-delivery-limit", number(self.delivery_limit)),
            ("x-max-priority", number(self.max_priority)),
            (
                "x-single-active-consumer",
                self.has_single_consumer.then(|| Value::boolean(true)),
            ),
        ];
        let given = all.into_iter().filter_map(|(name, it)| Some((name, it?)));
        given
            .fold(TableWriter::default(), |table, (name, value)| {
                table.with(name, &value)
            })
            .finish()
    }
}

/// Returns the queues that are never deleted. Each follows the queue whose dead letters it gets.
pub(super) fn lasting(rng: &mut Rng) -> Vec<Rules> {
    let mut queues = vec![Rules {
        has_single_consumer: true,
        keys: vec![KEYS[0]],
        ..Rules::plain("single".to_owned(), ENTRY.to_owned())
    }];
    let mut sources = vec![ENTRY.to_owned()];
    for index in 0..LASTING_QUEUES {
        let source = match index {
            0 | 1 => &sources[index],
            _ => rng.pick(&sources),
        };
        let mut rules = Rules::plain(format!("lasting-{index}"), source.clone());
        if index > 0 && rng.per_mille(500) {
            rules.keys = vec![*rng.pick(&KEYS)];
        }
        let has_letters = index == 0 || index < 3 && rng.per_mille(600);
        rules.dead_letter_exchange = has_letters.then(|| format!("dead-{index}"));
        sources.extend(rules.dead_letter_exchange.clone());
        // Without dead letters, a limit excuses the loss of any message.
        let odds = if has_letters { 450 } else { 80 };
        let mut maybe = |range| rng.per_mille(odds).then(|| rng.within(range));
        rules.ttl_ms = maybe(0..5000);
        rules.max_length = maybe(1..20);
        rules.delivery_limit = maybe(0..3);
        rules.max_priority = maybe(1..4);
        // A body has up to four bytes.
        rules.max_bytes = maybe(4..60);
        let overflows = [
            None,
            None,
            Some("reject-publish"),
            Some("reject-publish-dlx"),
        ];
        rules.overflow = rules
            .max_length
            .or(rules.max_bytes)
            .and(*rng.pick(&overflows));
        rules.is_neglected = rules.ttl_ms.is_some() && rng.per_mille(400);
        queues.push(rules);
    }
    queues
}

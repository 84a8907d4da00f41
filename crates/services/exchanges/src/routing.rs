//! Finds the queues whose bindings match a message.

use std::{borrow::Cow, collections::HashSet, sync::Arc};

use quipu_proto::internal::v1::{AmqpBinding, AmqpExchange};

use crate::{names::delay_queue, queue::Queue, table::Table, topology::Vhost};

pub(crate) const DELAYED: &str = "x-delayed-message";
pub(crate) const DELAYED_TYPE: &str = "x-delayed-type";
pub(crate) const ALTERNATE: &str = "alternate-exchange";
pub(crate) const TYPES: [&str; 4] = ["direct", "fanout", "topic", "headers"];
pub(crate) const MATCH_MODES: [&str; 4] = ["all", "any", "all-with-x", "any-with-x"];

/// The result of routing.
#[derive(Debug, Default)]
pub(crate) struct Reached {
    /// A queue can occur several times.
    pub(crate) queues: Vec<Arc<Queue>>,
    /// Whether the keys also name queues directly.
    pub(crate) default_exchange: bool,
    /// Whether the message has passed a delayed exchange that has no delay queue yet.
    pub(crate) delayed_exchange: bool,
}

impl Vhost {
    /// Visits each exchange once, so a cycle of bindings ends. A message that `is_early` stops
    /// at a delayed exchange, and reaches its delay queue.
    pub(crate) fn route<'a>(
        &'a self,
        first: &'a str,
        keys: &[Cow<'_, str>],
        headers: &Table,
        is_early: bool,
    ) -> Reached {
        let (mut reached, mut seen, mut open) = (Reached::default(), HashSet::new(), Vec::new());
        let mut next = self.exchanges.get(first);
        while let Some(exchange) = next.take().or_else(|| open.pop()) {
            reached.default_exchange |= exchange.name.is_empty();
            if is_early && exchange.r#type == DELAYED {
                let queue = self.queues.get(&delay_queue(&exchange.name));
                if let Some(queue) = queue.filter(|it| it.is_live()) {
                    reached.queues.push(Arc::clone(queue));
                    continue;
                }
                reached.delayed_exchange = true;
            }
            let mut visit = |name: &str| {
                let further = self
                    .exchanges
                    .get(name)
                    .filter(|it| it.name != first && seen.insert(&*it.name));
                open.extend(further);
            };
            let bindings = self.matching(exchange, keys, headers);
            if bindings.is_empty()
                && let Some(alternate) = self.alternate_of(exchange)
            {
                visit(&alternate);
            }
            for binding in bindings {
                match binding.is_to_exchange {
                    true => visit(&binding.destination),
                    false => reached
                        .queues
                        .extend(self.queues.get(&binding.destination).cloned()),
                }
            }
        }
        reached
    }

    fn matching(
        &self,
        exchange: &AmqpExchange,
        keys: &[Cow<'_, str>],
        headers: &Table,
    ) -> Vec<&AmqpBinding> {
        let Some(bindings) = self.bindings.get(&exchange.name) else {
            return Vec::new();
        };
        let all = || bindings.by_key.values().flat_map(|it| it.values());
        let with_key = |key: &str| {
            bindings
                .by_key
                .get(key)
                .into_iter()
                .flat_map(|it| it.values())
        };
        match &*routing_type(exchange) {
            "fanout" => all().collect(),
            "headers" => all()
                .filter(|it| has_headers(&Table::stored(&it.arguments), headers))
                .collect(),
            "topic" => keys
                .iter()
                .flat_map(|key| bindings.patterns.matching(key))
                .flat_map(with_key)
                .collect(),
            _ => keys.iter().flat_map(|key| with_key(key)).collect(),
        }
    }

    fn alternate_of(&self, exchange: &AmqpExchange) -> Option<String> {
        let own = Table::stored(&exchange.arguments).get(ALTERNATE);
        let name = own.or_else(|| self.policy_for("exchanges", &exchange.name).get(ALTERNATE))?;
        name.as_text()
            .filter(|_| !exchange.name.is_empty())
            .map(str::to_owned)
    }

    /// Returns the arguments of the policy with the highest priority that matches a name. `kind` is
    /// the most specific value of `apply-to`.
    pub(crate) fn policy_for(&self, kind: &str, name: &str) -> Table {
        let applies =
            |to: &str| to == "all" || to == kind || (to == "queues" && kind != "exchanges");
        let matching = self
            .policies
            .values()
            .filter(|(it, pattern)| applies(&it.applies_to) && pattern.is_match(name));
        matching
            .max_by_key(|it| it.0.priority)
            .map_or_else(Table::default, |it| Table::stored(&it.0.arguments))
    }
}

pub(crate) fn routing_type(exchange: &AmqpExchange) -> Cow<'_, str> {
    if exchange.r#type != DELAYED {
        return (&*exchange.r#type).into();
    }
    let given = Table::stored(&exchange.arguments).get(DELAYED_TYPE);
    given
        .and_then(|it| it.as_text().map(str::to_owned))
        .unwrap_or_default()
        .into()
}

fn has_headers(binding: &Table, headers: &Table) -> bool {
    let mode = binding.get("x-match");
    let mode = mode.as_ref().and_then(|it| it.as_text()).unwrap_or("all");
    let counts =
        |name: &[u8]| name != b"x-match" && (mode.ends_with("-with-x") || !name.starts_with(b"x-"));
    let mut conditions = binding
        .iter()
        .filter(|it| counts(&it.0))
        .map(|(name, wanted)| {
            // A field without a value requires only the name.
            headers
                .get(name)
                .is_some_and(|it| wanted.kind() == b'V' || wanted.is_equivalent(&it))
        });
    match mode.starts_with("any") {
        true => conditions.any(|is_met| is_met),
        false => conditions.all(|is_met| is_met),
    }
}

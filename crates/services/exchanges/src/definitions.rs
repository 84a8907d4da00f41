//! Reads the definitions that RabbitMQ exports.

use std::collections::BTreeMap;

use bytes::Bytes;
use quipu_proto::internal::v1::{AmqpBinding, AmqpExchange, AmqpPolicy};
use serde_json::{Map, Value as Json, value::RawValue};

use crate::{
    error::{ExchangeError, Refusal},
    json::{self, members},
    lifecycle::Declaration,
    names::predefined,
    options::{CONSUMER_TIMEOUT, KNOWN_ARGUMENTS, LETTER_STRATEGY, SHARED_TOPIC},
    routing::ALTERNATE,
    table::Table,
};

/// The lists that become entries, in the order in which they depend on each other.
const SECTIONS: [&str; 5] = ["vhosts", "policies", "exchanges", "queues", "bindings"];
/// The tree of a whole file can be 90 times its size, so only one entry at a time becomes a tree.
const MAX_ENTRY_BYTES: usize = 256 << 10;
/// The topology has no room for more.
const MAX_ENTRIES: usize = 1 << 18;
const MAX_SECTIONS: usize = 1000;
const MAX_SKIPPED: usize = 10_000;
const UNUSED_SECTIONS: [(&str, &str); 5] = [
    (
        "users",
        "their password hashes cannot be converted: create them with `quipu user create`",
    ),
    ("permissions", "create ACLs with `quipu acl`"),
    ("topic_permissions", "ACLs apply to whole exchanges"),
    (
        "parameters",
        "Quipu has no shovels, federation or operator policies",
    ),
    ("global_parameters", "Quipu does not use them"),
];

#[derive(Clone, Debug)]
pub enum Definition {
    Vhost,
    Policy(AmqpPolicy),
    Exchange(AmqpExchange),
    Queue(Declaration),
    Binding(AmqpBinding),
}

#[derive(Debug, Default)]
pub struct Definitions {
    /// Each with its vhost.
    pub entries: Vec<(String, Definition)>,
    /// One sentence for each part that has no effect.
    pub skipped: Vec<String>,
}

struct Fields<'a> {
    object: &'a Map<String, Json>,
    /// The place in the file.
    place: String,
}

fn invalid(message: String) -> ExchangeError {
    Refusal::Precondition.error(message)
}

/// Exports have many fields that Quipu does not need. Only one that resembles a missing field is
/// therefore an error.
fn check_spelling<'a>(
    mut keys: impl Iterator<Item = &'a String> + Clone,
    name: &str,
    place: &str,
) -> Result<(), ExchangeError> {
    // The export of one vhost can have its name beside the lists.
    let resembles = |key: &&String| {
        key.len() <= 2 * name.len()
            && *key != "vhost"
            && strsim::osa_distance(&key.to_lowercase(), name) <= name.len() / 4
    };
    match keys.clone().find(resembles) {
        Some(key) if keys.all(|it| it != name) => Err(invalid(format!(
            "{place} has the unknown field {key:?}: write {name:?}"
        ))),
        _ => Ok(()),
    }
}

impl Fields<'_> {
    fn get<T>(
        &self,
        name: &str,
        default: Option<T>,
        expected: &str,
        read: impl Fn(&Json) -> Option<T>,
    ) -> Result<T, ExchangeError> {
        check_spelling(self.object.keys(), name, &self.place)?;
        let value = match self.object.get(name) {
            None | Some(Json::Null) => default,
            Some(given) => read(given),
        };
        value.ok_or_else(|| invalid(format!("{} needs \"{name}\" as {expected}", self.place)))
    }

    fn text(&self, name: &str, default: Option<&str>) -> Result<String, ExchangeError> {
        let read = |it: &Json| {
            it.as_str()
                .filter(|it| it.len() <= u8::MAX.into())
                .map(str::to_owned)
        };
        self.get(
            name,
            default.map(str::to_owned),
            "a string of at most 255 bytes",
            read,
        )
    }

    fn name(&self) -> Result<String, ExchangeError> {
        Some(self.text("name", None)?)
            .filter(|it| !it.is_empty())
            .ok_or_else(|| invalid(format!("{} has an empty name", self.place)))
    }

    fn flag(&self, name: &str, default: bool) -> Result<bool, ExchangeError> {
        self.get(name, Some(default), "true or false", Json::as_bool)
    }

    /// Erlang writes an empty object as an empty list.
    fn object(&self, name: &str) -> Result<Map<String, Json>, ExchangeError> {
        let read = |it: &Json| {
            it.as_object()
                .cloned()
                .or_else(|| it.as_array()?.is_empty().then(Map::new))
        };
        self.get(name, Some(Map::new()), "an object", read)
    }

    fn table(&self, fields: &Map<String, Json>) -> Result<Table, ExchangeError> {
        Table::parse(json::to_table(fields).bytes().clone())
            .map_err(|error| invalid(format!("{}: {error}", self.place)))
    }

    fn arguments(&self) -> Result<Bytes, ExchangeError> {
        let mut arguments = self.object("arguments")?;
        // RabbitMQ exports this type for the queues of a vhost without a default one.
        arguments.retain(|name, value| name != "x-queue-type" || value != "undefined");
        Ok(self.table(&arguments)?.bytes().clone())
    }
}

impl Definitions {
    /// Reads the whole text before anything is created. `vhost` is that of entries that name none.
    ///
    /// # Errors
    /// Returns an error if the text is not a definitions file.
    pub fn parse(text: &str, vhost: &str) -> Result<Self, ExchangeError> {
        let file: &RawValue = serde_json::from_str(text.trim_start_matches('\u{feff}'))
            .map_err(|error| invalid(format!("the definitions are not JSON: {error}")))?;
        let file: BTreeMap<_, _> = members(file, MAX_SECTIONS).into_iter().collect();
        if !SECTIONS.iter().any(|it| file.contains_key(*it)) {
            return Err(invalid(format!(
                "the definitions have none of the lists {}: export them with `rabbitmqctl export_definitions`",
                SECTIONS.join(", ")
            )));
        }
        if file.len() > MAX_SECTIONS {
            return Err(invalid(format!(
                "the definitions have more than {MAX_SECTIONS} fields: export them with `rabbitmqctl export_definitions`"
            )));
        }
        let mut all = Self::default();
        for section in SECTIONS {
            check_spelling(file.keys(), section, "the file")?;
            let Some(list) = file.get(section).filter(|it| it.get() != "null") else {
                continue;
            };
            if !list.get().starts_with('[') {
                return Err(invalid(format!("\"{section}\" is not a list")));
            }
            let room = MAX_ENTRIES - all.entries.len();
            let list = members(list, room);
            if list.len() > room {
                return Err(invalid(format!(
                    "the definitions have more than {MAX_ENTRIES} entries, which the topology cannot hold: import fewer vhosts"
                )));
            }
            for (index, (_, item)) in list.into_iter().enumerate() {
                let place = format!("entry {} of \"{section}\"", index + 1);
                if item.get().len() > MAX_ENTRY_BYTES {
                    return Err(invalid(format!(
                        "{place} has more than {MAX_ENTRY_BYTES} bytes: give it fewer arguments"
                    )));
                }
                let object = &serde_json::from_str(item.get())
                    .map_err(|_| invalid(format!("{place} is not an object")))?;
                all.add(section, &Fields { object, place }, vhost)?;
                all.skipped.truncate(MAX_SKIPPED);
            }
        }
        if all.skipped.len() == MAX_SKIPPED {
            all.skipped.push(format!(
                "any further parts: only the first {MAX_SKIPPED} are listed"
            ));
        }
        for (section, reason) in UNUSED_SECTIONS {
            let list = file.get(section).filter(|it| it.get().starts_with('['));
            let count = list.map_or(0, |it| members(it, MAX_ENTRIES).len());
            if count > 0 {
                all.skipped
                    .push(format!("\"{section}\" ({count}): {reason}"));
            }
        }
        Ok(all)
    }

    fn add(
        &mut self,
        section: &str,
        fields: &Fields<'_>,
        vhost: &str,
    ) -> Result<(), ExchangeError> {
        let mut vhost = fields.text("vhost", Some(vhost))?;
        let definition = match section {
            "vhosts" => {
                vhost = fields.name()?;
                let metadata = fields.object("metadata")?;
                if [fields.object, &metadata].iter().any(|it| {
                    it.get("default_queue_type")
                        .is_some_and(|it| it == "quorum" || it == "stream")
                }) {
                    self.skipped.push(format!("default_queue_type of vhost {vhost:?}: a new queue without x-queue-type is replicated, and has no delivery limit"));
                }
                Definition::Vhost
            }
            "policies" => Definition::Policy(self.policy(fields)?),
            "exchanges" if predefined(&fields.text("name", None)?).is_some() => return Ok(()),
            "exchanges" => Definition::Exchange(AmqpExchange {
                name: fields.name()?,
                r#type: fields.text("type", None)?,
                durable: fields.flag("durable", true)?,
                auto_delete: fields.flag("auto_delete", false)?,
                internal: fields.flag("internal", false)?,
                arguments: fields.arguments()?,
            }),
            "queues" => Definition::Queue(Declaration {
                name: fields.name()?,
                durable: fields.flag("durable", true)?,
                auto_delete: fields.flag("auto_delete", false)?,
                arguments: Table::stored(&fields.arguments()?),
                ..Declaration::default()
            }),
            _ => Definition::Binding(AmqpBinding {
                source: fields.text("source", None)?,
                destination: fields.text("destination", None)?,
                is_to_exchange: fields.get(
                    "destination_type",
                    Some(false),
                    "\"queue\" or \"exchange\"",
                    |it| {
                        ["queue", "exchange"]
                            .iter()
                            .position(|word| it == word)
                            .map(|at| at == 1)
                    },
                )?,
                routing_key: fields.text("routing_key", Some(""))?,
                arguments: fields.arguments()?,
            }),
        };
        self.entries.push((vhost, definition));
        Ok(())
    }

    fn policy(&mut self, fields: &Fields<'_>) -> Result<AmqpPolicy, ExchangeError> {
        let (name, mut arguments) = (fields.name()?, Map::new());
        for (key, value) in fields.object("definition")? {
            match format!("x-{key}") {
                _ if key == ALTERNATE => drop(arguments.insert(key, value)),
                argument if [CONSUMER_TIMEOUT, LETTER_STRATEGY].contains(&&*argument) => {
                    drop(arguments.insert(argument, value))
                }
                argument if KNOWN_ARGUMENTS.contains(&&*argument) && argument != SHARED_TOPIC => {
                    drop(arguments.insert(argument, value))
                }
                _ => self.skipped.push(format!(
                    "{key:.64?} in policy {name:?}: Quipu does not know this key"
                )),
            }
        }
        if !arguments.contains_key("x-dead-letter-exchange")
            && arguments.remove("x-dead-letter-routing-key").is_some()
        {
            self.skipped.push(format!("\"dead-letter-routing-key\" in policy {name:?}: it applies only together with \"dead-letter-exchange\" in the same policy"));
        }
        const TARGETS: [&str; 6] = [
            "all",
            "exchanges",
            "queues",
            "classic_queues",
            "quorum_queues",
            "streams",
        ];
        let target = |it: &Json| TARGETS.into_iter().find(|word| it == word);
        Ok(AmqpPolicy {
            name,
            pattern: fields.get("pattern", None, "a string", |it| {
                it.as_str().map(str::to_owned)
            })?,
            applies_to: fields
                .get("apply-to", Some("all"), &TARGETS.join(" or "), target)?
                .to_owned(),
            priority: fields.get("priority", Some(0), "an integer", Json::as_i64)?,
            arguments: fields.table(&arguments)?.bytes().clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_undefined_type_and_a_lone_dead_letter_key_are_no_errors() {
        let text = r#"{
            "queues": [{"name": "q", "arguments": {"x-queue-type": "undefined"}}],
            "policies": [{"name": "p", "pattern": "", "definition": {"dead-letter-routing-key": "k"}}]
        }"#;
        let Definitions { entries, skipped } = Definitions::parse(text, "/").unwrap();
        let [
            (_, Definition::Policy(policy)),
            (_, Definition::Queue(queue)),
        ] = &entries[..]
        else {
            panic!("{entries:?}");
        };
        assert!(policy.arguments.is_empty() && queue.arguments.bytes().is_empty());
        assert!(matches!(&skipped[..], [only] if only.contains("dead-letter-routing-key")));
    }

    #[test]
    fn only_the_parts_that_become_entries_have_limits() {
        let zeros = "0,".repeat(MAX_ENTRIES) + "0";
        let parse = |text: String| {
            Definitions::parse(&text, "/")
                .map(drop)
                .map_err(|it| it.message)
        };
        assert_eq!(
            parse(format!(r#"{{"queues": [], "notes": [{zeros}]}}"#)),
            Ok(())
        );
        let error = parse(format!(r#"{{"queues": [{zeros}]}}"#)).unwrap_err();
        assert!(error.contains("more than 262144 entries"), "{error}");
        let error = parse(format!(
            r#"{{"queues": [{{"name": "q", "x": [{zeros}]}}]}}"#
        ));
        assert!(error.unwrap_err().contains("entry 1 of"));
    }
}

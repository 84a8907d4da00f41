//! Selects the topics and the groups that a mirror copies.

use quipu_metadata::BrokerError;
use quipu_model::TopicName;
use quipu_proto::v1::MirrorSpec;
use regex::Regex;

use crate::{
    host::{Known, invalid},
    source::{Catalog, SourceTopic},
};

const MAX_PATTERN_BYTES: usize = 64 << 10;
/// The topics that brokers and the tools of their vendors write, and that Kafka does not mark as
/// internal. Nobody can stop those producers, and the records mean nothing in another cluster.
const BROKER_TOPICS: &str = concat!(
    "__remote_log_metadata|__cluster_metadata|__share_group_state|__amazon_msk_.*",
    "|_confluent-(command|controlcenter.*|durability-audit|license|link-metadata|metadata-auth",
    "|metrics|monitoring|quotas|telemetry-metrics|tier-state)|_confluent_balancer_.*",
    r"|__confluent\..*|confluent-audit-log-events|__CruiseControlMetrics|__KafkaCruiseControl.*",
    r"|strimzi\.cruisecontrol\..*|__strimzi[-_].*|__?redpanda[._].*",
);
/// Each change of the list is a record that the metadata keeps.
pub(crate) const MAX_AWAITED_TOPICS: usize = 2000;

pub(crate) struct Selection {
    topics: Regex,
    excluded: Regex,
    pub(crate) groups: Regex,
    /// `None` if the mirror copies the topics of brokers.
    of_brokers: Option<Regex>,
    /// The alternatives of the pattern. A topic of a broker is copied if it is one of them.
    named: Vec<String>,
}

/// What a mirror does with a topic of its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    Copied,
    NotSelected,
    /// This cluster needs the name for itself.
    Reserved,
    OfBroker,
}

impl Selection {
    pub(crate) fn new(mirror: &Known) -> Result<Self, BrokerError> {
        let (spec, skips) = (&mirror.spec, mirror.stored.skips_broker_topics);
        let alternatives = spec.topics.split('|');
        Ok(Self {
            topics: pattern("topics", &spec.topics)?,
            excluded: pattern("excluded topics", &spec.excluded_topics)?,
            groups: pattern("groups", &spec.groups)?,
            of_brokers: skips
                .then(|| pattern("brokers", BROKER_TOPICS))
                .transpose()?,
            named: alternatives
                .map(|it| it.replace(['\\', '(', ')'], ""))
                .collect(),
        })
    }

    pub(crate) fn choice(&self, topic: &str) -> Choice {
        let is_reserved = |it: TopicName| it.is_internal() || it.is_schedule_topic();
        let is_of_broker = self
            .of_brokers
            .as_ref()
            .is_some_and(|it| it.is_match(topic));
        if !self.topics.is_match(topic) || self.excluded.is_match(topic) {
            Choice::NotSelected
        } else if TopicName::new(topic).is_ok_and(is_reserved) {
            Choice::Reserved
        } else if is_of_broker && !self.named.iter().any(|it| it == topic) {
            Choice::OfBroker
        } else {
            Choice::Copied
        }
    }

    /// Returns the topics with one choice in the order of their names, without the internal ones.
    pub(crate) fn topics<'a>(&self, catalog: &'a Catalog, choice: Choice) -> Vec<&'a SourceTopic> {
        let mut topics: Vec<_> = catalog.topics.iter().collect();
        topics.retain(|it| !it.is_internal && self.choice(&it.name) == choice);
        topics.sort_unstable_by_key(|it| &it.name);
        topics
    }
}

/// No name of a topic has a comma, so a list with commas would silently match nothing.
pub(crate) fn check_commas(pattern: &str) -> Result<(), BrokerError> {
    let mut depth = 0;
    let is_list = pattern.chars().any(|character| {
        depth += i32::from("{[".contains(character)) - i32::from("}]".contains(character));
        character == ',' && depth <= 0
    });
    match is_list {
        true => Err(invalid(
            "a pattern of topics has a comma, which no name has: write it like 'orders.*|payments'",
        )),
        false => Ok(()),
    }
}

/// Returns the command with which a mirror leaves out one more topic.
pub(crate) fn exclusion(spec: &MirrorSpec, topic: &str) -> String {
    let all = [&*spec.excluded_topics, &topic.replace('.', r"\.")];
    let all: Vec<_> = all.into_iter().filter(|it| !it.is_empty()).collect();
    let pattern = all.join("|").replace('\'', r"\x27");
    format!(
        "quipu mirror resume {} --exclude-topics '{pattern}'",
        spec.name
    )
}

fn pattern(subject: &str, text: &str) -> Result<Regex, BrokerError> {
    if text.len() > MAX_PATTERN_BYTES {
        return Err(invalid(format!(
            "the pattern of the {subject} exceeds 64 KiB: use wildcards"
        )));
    }
    let whole = Regex::new(text).and_then(|_| Regex::new(&format!("^(?:{text})$")));
    whole.map_err(|error| {
        let error = error.to_string();
        let cause = error.lines().last().unwrap_or_default();
        invalid(format!("the pattern of the {subject} is no regular expression ({cause}): write it like 'orders.*|payments'"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names() {
        let found = pattern("topics", "a.*|b").unwrap();
        assert_eq!(
            ["ab", "b", "bb", "ca"].map(|it| found.is_match(it)),
            [true, true, false, false]
        );
        assert!(pattern("topics", "a)|(b").is_err());
    }

    #[test]
    fn a_topic_of_a_broker_is_copied_by_name_or_by_an_older_mirror() {
        let choice = |topics: &str, skips_broker_topics, name| {
            let spec = Some(MirrorSpec {
                topics: topics.to_owned(),
                ..MirrorSpec::default()
            });
            let stored = quipu_proto::internal::v1::Mirror {
                spec,
                skips_broker_topics,
                ..Default::default()
            };
            Selection::new(&Known::new(&stored.into()))
                .unwrap()
                .choice(name)
        };
        for name in [
            "__amazon_msk_canary",
            "_confluent-metrics",
            "_redpanda.audit_log",
        ] {
            assert_eq!(choice(".*", true, name), Choice::OfBroker);
            assert_eq!(choice(".*", false, name), Choice::Copied);
            let named = format!(".*|{}", regex::escape(name));
            assert_eq!(choice(&named, true, name), Choice::Copied);
        }
        for name in [
            "_schemas",
            "__debezium-heartbeat.shop",
            "_confluent-ksql-a_command_topic",
        ] {
            assert_eq!(choice(".*", true, name), Choice::Copied);
        }
    }

    #[test]
    fn a_list_with_commas_is_refused() {
        assert!(check_commas("a{1,2},b").is_err());
        check_commas("a{1,2}|[^,]+").unwrap();
    }
}

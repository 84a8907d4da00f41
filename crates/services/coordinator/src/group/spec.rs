//! The properties that a member sends when it joins.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use quipu_model::{TopicId, TopicName};
use regex::{Regex, RegexBuilder};

use super::{
    assign::Assignor,
    names::{GroupError, MAX_NAME_BYTES},
};
use crate::topics::{Subscriber, TopicsView};

/// The properties of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberSpec {
    /// The instance id. It stays the same when the member restarts, so the member gets its
    /// partitions back. It must be unique in the group.
    pub instance: Option<Box<str>>,
    /// The client id, for display only.
    pub client: Box<str>,
    /// The client's address, for display only. Empty if unknown.
    pub client_host: Box<str>,
    /// The member's rack. Empty if unknown.
    pub rack: Box<str>,
    /// The names of the subscribed topics. They need not exist yet.
    pub topics: BTreeSet<Box<str>>,
    /// A regular expression. The member also subscribes to each topic whose complete name matches.
    pub pattern: Option<Box<str>>,
    /// The pattern finds only topics that this client may describe. `None` if ACLs do not apply to
    /// the member. The broker overwrites it with the authenticated client.
    pub subscriber: Option<Subscriber>,
    pub assignor: Assignor,
    /// The member is removed if the coordinator receives no heartbeat for this time.
    pub session_timeout: Duration,
    /// The member is removed if it does not release a revoked partition within this time.
    pub rebalance_timeout: Duration,
}

impl MemberSpec {
    pub const DEFAULT_SESSION_TIMEOUT: Duration = Duration::from_secs(15);
    pub const DEFAULT_REBALANCE_TIMEOUT: Duration = Duration::from_secs(300);
    pub(super) const MIN_TIMEOUT: Duration = Duration::from_secs(1);
    pub(super) const MAX_TIMEOUT: Duration = Duration::from_secs(60 * 60);
    /// The session timeout of members that use `ConsumerGroupHeartbeat`.
    const HEARTBEAT_SESSION_TIMEOUT: Duration = Duration::from_secs(45);
    const MAX_TOPICS: usize = 1000;
    const MAX_PATTERN_BYTES: usize = 1024;
    /// The maximum memory of a compiled pattern, in bytes.
    const MAX_REGEX_BYTES: usize = 256 << 10;

    /// Returns the defaults for a member that uses `ConsumerGroupHeartbeat`.
    pub(super) fn for_heartbeats() -> Self {
        Self {
            instance: None,
            client: "".into(),
            subscriber: None,
            client_host: "".into(),
            rack: "".into(),
            topics: BTreeSet::new(),
            pattern: None,
            assignor: Assignor::default(),
            session_timeout: Self::HEARTBEAT_SESSION_TIMEOUT,
            rebalance_timeout: Self::DEFAULT_REBALANCE_TIMEOUT,
        }
    }

    /// Returns the approximate memory of the specification, in bytes.
    pub(super) fn size(&self) -> usize {
        let topics = self.topics.iter().map(|topic| 64 + topic.len());
        let texts =
            [&self.instance, &self.pattern].map(|text| text.as_ref().map_or(0, |t| t.len()));
        let texts: usize = texts.iter().sum();
        let client_bytes = self.client.len() + self.client_host.len() + self.rack.len();
        1024 + topics.sum::<usize>() + texts + client_bytes
    }

    /// Returns the interval at which the member must send heartbeats.
    pub fn heartbeat_interval(&self) -> Duration {
        (self.session_timeout / 5).min(Duration::from_secs(3))
    }

    /// Returns the existing topics that the member subscribes to.
    ///
    /// # Errors
    /// Returns an error if the specification is invalid.
    pub(super) fn resolve(&self, topics: &TopicsView) -> Result<BTreeSet<TopicId>, GroupError> {
        self.check()?;
        self.resolve_with(topics, &mut HashMap::new())
    }

    /// Like [`MemberSpec::resolve`], for a specification that was already checked. `patterns`
    /// caches compiled patterns for members with the same pattern.
    pub(super) fn resolve_with(
        &self,
        topics: &TopicsView,
        patterns: &mut HashMap<Box<str>, Regex>,
    ) -> Result<BTreeSet<TopicId>, GroupError> {
        let named = self.topics.iter().filter_map(|name| topics.get(name));
        let mut resolved: BTreeSet<TopicId> = named.map(|topic| topic.id).collect();
        if let Some(pattern) = &self.pattern {
            if !patterns.contains_key(pattern) {
                patterns.insert(pattern.clone(), compile(pattern)?);
            }
            let matches = |name: &str| patterns.get(pattern).is_some_and(|p| p.is_match(name));
            let found = topics.iter().filter(|(name, _)| matches(name));
            let is_visible = topics.visible_to(self.subscriber.as_ref());
            resolved.extend(
                found
                    .map(|(_, topic)| topic.id)
                    .filter(|id| is_visible(*id)),
            );
        }
        Ok(resolved)
    }

    fn check(&self) -> Result<(), GroupError> {
        let invalid = |message: String| Err(GroupError::Invalid(message));
        let bounds = Self::MIN_TIMEOUT..=Self::MAX_TIMEOUT;
        for (what, timeout) in [
            ("session", self.session_timeout),
            ("rebalance", self.rebalance_timeout),
        ] {
            if !bounds.contains(&timeout) {
                return invalid(format!(
                    "a {what} timeout of {timeout:?} is out of range: use {:?} to {:?}",
                    Self::MIN_TIMEOUT,
                    Self::MAX_TIMEOUT
                ));
            }
        }
        let instance = self.instance.as_deref().unwrap_or("-");
        for (what, text) in [
            ("an instance id", instance),
            ("a client id", &self.client),
            ("a rack", &self.rack),
        ] {
            if text.len() > MAX_NAME_BYTES {
                return invalid(format!(
                    "{what} of {} bytes is too long: use at most {MAX_NAME_BYTES}",
                    text.len()
                ));
            }
        }
        if self.topics.len() > Self::MAX_TOPICS {
            return invalid(format!(
                "a subscription to {} topics is too long: use at most {}, or a pattern",
                self.topics.len(),
                Self::MAX_TOPICS
            ));
        }
        for topic in &self.topics {
            let name = TopicName::new(topic);
            let name = name.map_err(|error| GroupError::Invalid(error.to_string()))?;
            if name.is_internal() {
                return invalid(format!(
                    "{name} is an internal topic: consumer groups cannot read it"
                ));
            }
        }
        Ok(())
    }
}

fn compile(pattern: &str) -> Result<Regex, GroupError> {
    if pattern.len() > MemberSpec::MAX_PATTERN_BYTES {
        return Err(GroupError::InvalidPattern(format!(
            "a pattern of {} bytes is too long: use at most {}",
            pattern.len(),
            MemberSpec::MAX_PATTERN_BYTES
        )));
    }
    // Compile the pattern alone first, so that an unbalanced `)` cannot close the regex group that
    // anchors the pattern to the complete name.
    RegexBuilder::new(pattern)
        .build()
        .and_then(|_| {
            RegexBuilder::new(&format!("^(?:{pattern})$"))
                .size_limit(MemberSpec::MAX_REGEX_BYTES)
                .dfa_size_limit(MemberSpec::MAX_REGEX_BYTES)
                .build()
        })
        .map_err(|error| {
            let error: String = error
                .to_string()
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ");
            GroupError::InvalidPattern(format!("pattern {pattern:?} is invalid: {error}"))
        })
}

/// The difference between two views of the topics, without deletions.
pub(super) struct TopicsChange<'a> {
    before: &'a TopicsView,
    after: &'a TopicsView,
    /// The new and the changed topics. Only patterns need this list.
    names: Option<Vec<&'a str>>,
    /// Whether each pattern so far matches one of them.
    patterns: HashMap<Box<str>, bool>,
}

impl<'a> TopicsChange<'a> {
    pub(super) fn new(before: &'a TopicsView, after: &'a TopicsView) -> Self {
        Self {
            before,
            after,
            names: None,
            patterns: HashMap::new(),
        }
    }

    /// Returns whether a member may get other partitions.
    pub(super) fn concerns(&mut self, spec: &MemberSpec) -> bool {
        let (before, after) = (self.before, self.after);
        let differs = |name: &&str| after.differs_from(before, name);
        if spec.topics.iter().any(|name| differs(&&**name)) {
            return true;
        }
        let Some(pattern) = &spec.pattern else {
            return false;
        };
        let all = || after.iter().map(|it| it.0).filter(differs).collect();
        let names = self.names.get_or_insert_with(all);
        let matches = self.patterns.entry(pattern.clone()).or_insert_with(|| {
            compile(pattern).is_ok_and(|it| names.iter().any(|name| it.is_match(name)))
        });
        *matches || !after.has_acls_of(before)
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use quipu_model::TopicId;

    use super::MemberSpec;
    use crate::{
        group::assign::Assignor,
        topics::{TopicView, TopicsView},
    };

    fn spec(topics: &[&str], pattern: Option<&str>) -> MemberSpec {
        MemberSpec {
            instance: None,
            client: "".into(),
            subscriber: None,
            client_host: "".into(),
            rack: "".into(),
            topics: topics.iter().map(|topic| Box::from(*topic)).collect(),
            pattern: pattern.map(Box::from),
            assignor: Assignor::Uniform,
            session_timeout: Duration::from_secs(15),
            rebalance_timeout: Duration::from_secs(60),
        }
    }

    fn topics() -> TopicsView {
        let names = ["orders", "orders.eu", "payments"];
        TopicsView::new((1..).zip(names).map(|(number, name)| {
            let view = TopicView {
                id: TopicId::from_bytes([number; 16]),
                racks: vec![[].into()],
            };
            (Box::from(name), view)
        }))
    }

    fn resolved(spec: &MemberSpec) -> BTreeSet<u8> {
        let topics = spec.resolve(&topics()).unwrap();
        topics.iter().map(|id| id.as_bytes()[0]).collect()
    }

    #[test]
    fn patterns_match_whole_topic_names() {
        assert_eq!(resolved(&spec(&["orders", "none"], None)), [1].into());
        assert_eq!(resolved(&spec(&[], Some("orders"))), [1].into());
        assert_eq!(resolved(&spec(&[], Some("orders|pay"))), [1].into());
        assert_eq!(
            resolved(&spec(&["payments"], Some("orders.*"))),
            [1, 2, 3].into()
        );
    }

    #[test]
    fn invalid_subscriptions_are_rejected() {
        let mut bad = vec![
            spec(&["__cluster_metadata"], None),
            spec(&["a/b"], None),
            spec(&[], Some("(")),
            spec(&[], Some(")|(")),
            spec(&[], Some(&"x".repeat(1025))),
            spec(&[], Some("(a{200}){200}")),
            MemberSpec {
                instance: Some("x".repeat(256).into()),
                ..spec(&["a"], None)
            },
        ];
        for timeout in [0, 999, 3_600_001, u64::MAX] {
            let timeout = Duration::from_millis(timeout);
            bad.push(MemberSpec {
                session_timeout: timeout,
                ..spec(&["a"], None)
            });
            bad.push(MemberSpec {
                rebalance_timeout: timeout,
                ..spec(&["a"], None)
            });
        }
        let many: Vec<String> = (0..1001).map(|number| format!("t{number}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        bad.push(spec(&many, None));
        for spec in bad {
            assert!(spec.resolve(&topics()).is_err(), "{spec:?}");
        }
    }
}

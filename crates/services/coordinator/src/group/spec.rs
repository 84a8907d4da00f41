//! The properties that a member sends when it joins.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quipu_model::TopicName;

use super::{
    assign::Assignor,
    names::{GroupError, MAX_NAME_BYTES},
};
use crate::topics::Subscriber;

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
    /// The names of the subscribed topics. They need not exist yet. The members of a group share
    /// equal sets.
    pub topics: Arc<BTreeSet<Box<str>>>,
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

    /// Returns the defaults for a member that uses `ConsumerGroupHeartbeat`.
    pub(super) fn for_heartbeats() -> Self {
        Self {
            instance: None,
            client: "".into(),
            subscriber: None,
            client_host: "".into(),
            rack: "".into(),
            topics: Arc::default(),
            pattern: None,
            assignor: Assignor::default(),
            session_timeout: Self::HEARTBEAT_SESSION_TIMEOUT,
            rebalance_timeout: Self::DEFAULT_REBALANCE_TIMEOUT,
        }
    }

    /// Returns the approximate memory of a member without the names of its topics, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let texts =
            [&self.instance, &self.pattern].map(|text| text.as_ref().map_or(0, |t| t.len()));
        let texts: usize = texts.iter().sum();
        let client_bytes = self.client.len() + self.client_host.len() + self.rack.len();
        1024 + texts + client_bytes
    }

    /// Returns an upper bound for the bytes of a member's record, without its partitions.
    pub(super) fn stored_bytes(&self) -> usize {
        self.bytes() + self.topics.iter().map(|it| 3 + it.len()).sum::<usize>()
    }

    /// Returns the interval at which the member must send heartbeats.
    pub fn heartbeat_interval(&self) -> Duration {
        (self.session_timeout / 5).min(Duration::from_secs(3))
    }

    /// Checks all properties except the pattern.
    ///
    /// # Errors
    /// Returns an error if one is invalid.
    pub(super) fn check(&self) -> Result<(), GroupError> {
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
        for topic in self.topics.iter() {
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

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Arc, time::Duration};

    use quipu_model::TopicId;

    use super::MemberSpec;
    use crate::{
        group::{assign::Assignor, names::GroupError, subscriptions::Subscriptions},
        topics::{TopicView, TopicsView},
    };

    fn spec(topics: &[&str], pattern: Option<&str>) -> MemberSpec {
        MemberSpec {
            instance: None,
            client: "".into(),
            subscriber: None,
            client_host: "".into(),
            rack: "".into(),
            topics: Arc::new(topics.iter().map(|topic| Box::from(*topic)).collect()),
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

    fn resolve(spec: &MemberSpec) -> Result<BTreeSet<u8>, GroupError> {
        spec.check()?;
        let found = Subscriptions::default().resolve(spec, &topics())?;
        Ok(found.topics().iter().map(|id| id.as_bytes()[0]).collect())
    }

    fn resolved(spec: &MemberSpec) -> BTreeSet<u8> {
        resolve(spec).unwrap()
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
            assert!(resolve(&spec).is_err(), "{spec:?}");
        }
    }
}

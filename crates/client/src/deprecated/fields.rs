//! The effect of deprecated fields.
//!
//! A renamed field exists under both names, with the same initial value. The current field applies
//! if the program has changed it. Otherwise, the deprecated field applies.

use std::time::Duration;

use crate::{ClientConfig, ConsumerConfig, Envelope, GroupConfig};

fn effective<T: PartialEq>(current: T, deprecated: T, initial: T) -> T {
    if current == initial {
        deprecated
    } else {
        current
    }
}

impl ClientConfig {
    pub(crate) fn effective_keep_alive_interval(&self) -> Duration {
        let initial = Self::DEFAULT_KEEP_ALIVE_INTERVAL;
        effective(self.keep_alive_interval, self.keep_alive, initial)
    }
}

impl ConsumerConfig {
    pub(crate) fn apply_deprecated_fields(self) -> Self {
        let initial_bytes = Self::default().fetch_max_bytes;
        let initial_reset = self.initial_offset_reset;
        Self {
            fetch_max_bytes: effective(self.fetch_max_bytes, self.fetch_bytes, initial_bytes),
            offset_reset: effective(self.offset_reset, self.out_of_range, initial_reset),
            ..self
        }
    }
}

impl GroupConfig {
    pub(crate) fn apply_deprecated_fields(self) -> Self {
        let initial = Self::DEFAULT_AUTO_COMMIT_INTERVAL;
        Self {
            auto_commit_interval: effective(self.auto_commit_interval, self.auto_commit, initial),
            consumer: self.consumer.apply_deprecated_fields(),
            ..self
        }
    }
}

impl Envelope {
    pub(crate) fn effective_data_version(&self) -> Option<&str> {
        effective(
            self.data_version.as_deref(),
            self.version.as_deref(),
            self.initial_data_version.as_deref(),
        )
    }
}

/// Not derived, because the version counts once, whichever field holds it.
impl PartialEq for Envelope {
    fn eq(&self, other: &Self) -> bool {
        let Self {
            id,
            event_type,
            source,
            data_version: _,
            time,
            correlation_id,
            content_type,
            trace,
            extensions,
            version: _,
            initial_data_version: _,
        } = self;
        *id == other.id
            && *event_type == other.event_type
            && *source == other.source
            && self.effective_data_version() == other.effective_data_version()
            && *time == other.time
            && *correlation_id == other.correlation_id
            && *content_type == other.content_type
            && *trace == other.trace
            && *extensions == other.extensions
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OffsetReset::{Earliest, Fail, Latest};

    #[test]
    fn either_name_sets_the_offset_reset_of_a_consumer_and_of_a_group() {
        for initial in [
            ConsumerConfig::default(),
            GroupConfig::new("g", "t").consumer,
        ] {
            for wanted in [Fail, Earliest, Latest] {
                let mut by_deprecated = initial.clone();
                by_deprecated.out_of_range = wanted;
                assert_eq!(by_deprecated.apply_deprecated_fields().offset_reset, wanted);
                let mut by_current = initial.clone();
                by_current.offset_reset = wanted;
                assert_eq!(by_current.apply_deprecated_fields().offset_reset, wanted);
            }
        }
    }

    #[test]
    fn deprecated_settings_apply_unless_the_current_ones_are_changed() {
        let mut group = GroupConfig::new("g", "t");
        group.auto_commit = Some(Duration::from_secs(7));
        group.consumer.fetch_bytes = 7;
        let applied = group.clone().apply_deprecated_fields();
        assert_eq!(applied.auto_commit_interval, Some(Duration::from_secs(7)));
        assert_eq!(applied.consumer.fetch_max_bytes, 7);
        group.auto_commit_interval = None;
        group.consumer.fetch_max_bytes = 8;
        let applied = group.apply_deprecated_fields();
        assert_eq!(applied.auto_commit_interval, None);
        assert_eq!(applied.consumer.fetch_max_bytes, 8);

        let mut client = ClientConfig::new("broker");
        client.keep_alive = Duration::from_secs(7);
        assert_eq!(client.effective_keep_alive_interval().as_secs(), 7);
        client.keep_alive_interval = Duration::from_secs(8);
        assert_eq!(client.effective_keep_alive_interval().as_secs(), 8);
    }

    #[test]
    fn either_name_changes_the_version_of_a_received_envelope() {
        let resend = |it: &Envelope| Envelope::from_headers(&it.to_headers().unwrap()).unwrap();
        let mut sent = Envelope::new("order.placed", "/shop");
        sent.version = Some("1".to_owned());
        let received = resend(&sent);
        assert_eq!(received, sent);
        assert_eq!(received.version.as_deref(), Some("1"));
        for wanted in [None, Some("2".to_owned())] {
            let mut by_deprecated = received.clone();
            by_deprecated.version = wanted.clone();
            assert_ne!(by_deprecated, received);
            assert_eq!(resend(&by_deprecated).data_version, wanted);
            let mut by_current = received.clone();
            by_current.data_version = wanted.clone();
            assert_eq!(resend(&by_current).version, wanted);
        }
    }
}

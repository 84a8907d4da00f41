//! The table `[prune]`, which says what `--prune` may delete.

use anyhow::{Result, ensure};
use quipu_model::TopicName;

use super::entry::{Entry, Field};

/// Names of topics, each of which can end with `*`.
#[derive(Clone, Debug, Default)]
pub(super) struct Patterns(Vec<String>);

impl Patterns {
    fn read(items: &[Field]) -> Result<Self> {
        let pattern = |text: &str| {
            let is_valid = TopicName::new(text.strip_suffix('*').unwrap_or(text)).is_ok();
            ensure!(
                is_valid || text == "*",
                "no topic can match {text:?}: use a name, PREFIX* or *"
            );
            Ok(text.to_owned())
        };
        let patterns = items.iter().map(|item| item.parse(pattern));
        Ok(Self(patterns.collect::<Result<_>>()?))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A leading underscore marks the topics of other software, such as `_schemas`. Two mark those
    /// of the cluster.
    pub(super) fn matches(&self, topic: &str) -> bool {
        let matches = |pattern: &String| match pattern.strip_suffix('*') {
            Some("") => !topic.starts_with('_'),
            Some(prefix) => topic.starts_with(prefix),
            None => topic == pattern,
        };
        !topic.starts_with("__") && self.0.iter().any(matches)
    }
}

/// The default deletes nothing.
#[derive(Debug, Default)]
pub(super) struct Scope {
    pub(super) line: usize,
    pub(super) topics: Patterns,
    /// Like `topics`, but also without `--prune`, because a later run can have that option.
    pub(super) later_topics: Patterns,
    /// The topics whose queues may be deleted.
    pub(super) queues: Patterns,
    pub(super) acls: bool,
    pub(super) quotas: bool,
}

impl Scope {
    pub(super) fn read(table: &Field) -> Result<Self> {
        let entry = Entry::new(table, &["topics", "queues", "acls", "quotas"])?;
        let topics = Patterns::read(entry.items("topics"))?;
        Ok(Self {
            line: entry.line,
            later_topics: topics.clone(),
            topics,
            queues: Patterns::read(entry.items("queues"))?,
            acls: entry.flag("acls")?,
            quotas: entry.flag("quotas")?,
        })
    }
}

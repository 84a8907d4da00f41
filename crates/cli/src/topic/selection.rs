//! The topics that a command names.

use anyhow::{Context, Result, ensure};
use clap::Args;
use quipu_client::Client;

#[derive(Debug, Args)]
pub(super) struct Topics {
    /// The names of topics, or of their queues or streams
    #[arg(value_name = "NAME", required_unless_present = "pattern")]
    name: Vec<String>,
    /// All topics with such a name. * stands for any text
    #[arg(long = "match", value_name = "PATTERN", conflicts_with = "name")]
    pattern: Option<String>,
}

impl Topics {
    pub(super) fn is_single(&self) -> bool {
        self.name.len() == 1
    }

    /// Returns each topic once. A name is never a pattern, because a stream's key can have `*`.
    pub(super) async fn resolve(&self, client: &Client) -> Result<Vec<String>> {
        if let Some(pattern) = &self.pattern {
            let topics = client.admin().list_topics(false).await?.into_iter();
            let topics = Vec::from_iter(topics.map(|it| it.name).filter(|it| matches(pattern, it)));
            ensure!(
                !topics.is_empty(),
                "no topic that the user may describe matches {pattern:?}: see `quipu topic list`"
            );
            return Ok(topics);
        }
        let mut topics = Vec::new();
        for name in &self.name {
            let topic = match client.operations().resolve_topic(name).await {
                resolved if name.contains('*') => {
                    let known = async { client.admin().describe_topic(&resolved?).await };
                    let known = known.await.with_context(|| {
                        format!("{name:?} is taken for a name: a pattern needs --match")
                    })?;
                    known.topic.unwrap_or_default().name
                }
                resolved => resolved?,
            };
            if !topics.contains(&topic) {
                topics.push(topic);
            }
        }
        Ok(topics)
    }
}

/// `*` stands for any text.
pub(super) fn matches(pattern: &str, name: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = name
        .strip_prefix(first)
        .and_then(|it| it.strip_suffix(last));
    let rest = inner.and_then(|inner| {
        middle
            .split('*')
            .try_fold(inner, |rest, part| Some(rest.split_once(part)?.1))
    });
    rest.is_some()
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn star_stands_for_any_text() {
        for (pattern, expected) in [
            ("*", true),
            ("test-*", true),
            ("*.dead", true),
            ("t*a*d", true),
            ("test-a.dead*", true),
            ("test", false),
            ("test.*", false),
            ("*x*", false),
            ("test-a*a.dead", false),
        ] {
            assert_eq!(matches(pattern, "test-a.dead"), expected, "{pattern}");
        }
    }
}

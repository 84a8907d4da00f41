//! The file of `quipu apply`, and the checks that need no cluster.

use std::collections::{BTreeSet, HashMap};

use anyhow::{Context, Result, bail, ensure};
use quipu_model::acl::Acl;

use super::{
    acls,
    entry::{self, Settings},
    queues::WantedQueue,
    quotas::{self, Rates},
    schemas::WantedSchema,
    scope::Scope,
    topics::WantedTopic,
};

#[derive(Debug, Default)]
pub(super) struct Wanted {
    pub(super) topics: Vec<WantedTopic>,
    pub(super) queues: Vec<WantedQueue>,
    pub(super) schemas: Vec<WantedSchema>,
    pub(super) acls: BTreeSet<Acl>,
    pub(super) quotas: Rates,
    /// Deletes nothing without `--prune`.
    pub(super) scope: Scope,
}

impl Wanted {
    #[cfg(test)]
    pub(super) fn parse(text: &str, prunes: bool) -> Result<Self> {
        Self::read(entry::parse(text)?, prunes)
    }

    pub(super) fn read(fields: Vec<entry::Field>, prunes: bool) -> Result<Self> {
        let (mut wanted, mut scope, mut last_line) = (Self::default(), None, 0);
        for field in fields {
            if field.key == "prune" {
                scope = Some(Scope::read(&field)?);
                continue;
            }
            let read: fn(&mut Self, &entry::Field) -> Result<()> = match field.key.as_str() {
                "topic" => |all, table| WantedTopic::read(table).map(|it| all.topics.push(it)),
                "queue" => |all, table| WantedQueue::read(table).map(|it| all.queues.push(it)),
                "schema" => |all, table| WantedSchema::read(table).map(|it| all.schemas.push(it)),
                "acl" => |all, table| acls::read(table, &mut all.acls),
                "quota" => |all, table| quotas::read(table, &mut all.quotas),
                _ => bail!(
                    "{} is unknown: the tables are [[topic]], [[queue]], [[schema]], [[acl]], [[quota]] and [prune]",
                    field.place()
                ),
            };
            for table in field.items() {
                read(&mut wanted, table)?;
                last_line = last_line.max(table.line);
            }
        }
        ensure!(
            last_line > 0,
            "the file declares nothing: add a table such as [[topic]]"
        );
        wanted.check_repetitions()?;
        wanted.share_settings();
        if let Some(scope) = &scope {
            wanted.check_scope(scope, last_line)?;
        }
        if prunes {
            wanted.scope = scope.context(
                "--prune needs the table [prune] at the end of the file: check that the file is complete, and name there what may be deleted",
            )?;
        } else if let Some(scope) = scope {
            wanted.scope.later_topics = scope.later_topics;
        }
        Ok(wanted)
    }

    /// Two entries for one subject would undo each other in each run.
    fn check_repetitions(&self) -> Result<()> {
        let mut seen = HashMap::new();
        let mut declare = |subject: String, line: usize| match seen.insert(subject.clone(), line) {
            Some(other) => bail!("line {line}: line {other} has {subject} too: remove one of them"),
            None => Ok(()),
        };
        for topic in &self.topics {
            declare(format!("topic {}", topic.name), topic.line)?;
        }
        for schema in &self.schemas {
            declare(format!("subject {:?}", schema.subject), schema.line)?;
        }
        let mut of_groups = HashMap::new();
        for queue in &self.queues {
            let ((topic, group), line) = (queue.name(), queue.line);
            declare(format!("queue {topic} of group {group:?}"), line)?;
            if queue.partitions.is_some() {
                declare(format!("topic {topic}"), line).with_context(|| {
                    format!("only one table can set the partitions of topic {topic}")
                })?;
            }
            for (name, setting) in &queue.settings {
                let first = of_groups.entry((group.clone(), name)).or_insert(setting);
                ensure!(
                    first.value == setting.value,
                    "line {}: line {} gives {name} another value, but the queues of group {group:?} share their settings",
                    setting.line,
                    first.line
                );
            }
        }
        Ok(())
    }

    /// Gives each queue all settings of its group. The first step then sets them, and no later
    /// queue changes an earlier one.
    fn share_settings(&mut self) {
        let mut of_groups = HashMap::<String, Settings>::new();
        for queue in &self.queues {
            let all = of_groups.entry(queue.name().1).or_default();
            all.extend(queue.settings.clone());
        }
        for queue in &mut self.queues {
            queue.settings = of_groups[queue.group.as_str()].clone();
        }
    }

    /// A file that is cut off loses `[prune]` before any entry, and then deletes nothing.
    fn check_scope(&self, scope: &Scope, last_line: usize) -> Result<()> {
        let line = scope.line;
        ensure!(
            line > last_line,
            "line {line}: [prune] must be the last table, to show that the file is complete: move it to the end"
        );
        let has_topics = !self.topics.is_empty() || !self.queues.is_empty();
        for (kind, is_pruned, is_declared) in [
            ("topic", !scope.topics.is_empty(), has_topics),
            ("queue", !scope.queues.is_empty(), has_topics),
            ("acl", scope.acls, !self.acls.is_empty()),
            ("quota", scope.quotas, !self.quotas.is_empty()),
        ] {
            ensure!(
                is_declared || !is_pruned,
                "line {line}: [prune] names {kind}s, but the file has no [[{kind}]]: add one, or delete the last ones with `quipu {kind}`"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Wanted;

    const COMPLETE: &str = "\
[[topic]]
name = 'orders.eu'
config.retention.ms = '30d'
[[queue]]
topic = 'jobs'
[[topic]]
name = 'prices'
[prune]
topics = ['orders.*', 'prices']
";

    #[test]
    fn a_file_that_is_cut_off_never_prunes_one_of_its_own_topics() {
        let mut pruning = 0;
        for end in 0..=COMPLETE.len() {
            if let Ok(wanted) = Wanted::parse(&COMPLETE[..end], true) {
                assert_eq!((wanted.topics.len(), wanted.queues.len()), (2, 1), "{end}");
                assert!(!wanted.scope.topics.matches("other"), "{end}");
                pruning += usize::from(wanted.scope.topics.matches("prices"));
            }
        }
        assert_eq!(pruning, 2, "with and without the last line break");
    }

    #[test]
    fn each_mistake_is_reported_with_its_line_and_its_cause() {
        for (lines, expected) in [
            ("", "declares nothing"),
            ("# x|[prune]|topics = '*'", "declares nothing"),
            ("|[[topic]]|name = secret", "line 3 is not valid TOML"),
            ("|[[topics]]|name = 'a'", "line 2: topics is unknown"),
            (
                "|[[topic]]|partitions = 1",
                "line 2: the key name is missing",
            ),
            ("[[topic]]|name = 'a b'", "line 2: name: "),
            (
                "[[topic]]|name = '__consumer_offsets'",
                "belongs to the cluster",
            ),
            (
                "[[topic]]|name = 'a'|partition = 2",
                "line 3: partition is unknown",
            ),
            (
                "[[topic]]|name = 'a'|partitions = 0",
                "line 3: partitions: use a whole",
            ),
            (
                "[[topic]]|name = 'a'|config.retention.ms = '7y'",
                "line 3: retention.ms: ",
            ),
            (
                "[[topic]]|name = 'a'|config.retention = 1",
                "line 3: unknown topic setting",
            ),
            (
                "[[topic]]|name = 'a'|config.redis.stream.enable = true",
                "line 3: redis",
            ),
            (
                "[[topic]]|name = 'a'|[[topic]]|name = 'a'",
                "line 3: line 1 has topic a",
            ),
            (
                "[[queue]]|topic = 'a'|order = 'keys'",
                "line 3: quipu.share.order=",
            ),
            (
                "[[schema]]|subject = 'a'",
                "line 1: the key file is missing",
            ),
            (
                "[[schema]]|subject = 'a'|file = 'f'|references = 'b'",
                "line 4: references: write",
            ),
            (
                "[[schema]]|subject = 'a'|file = 'f'|compatibility = 'all'",
                "line 4: compatibility: use",
            ),
            ("[[queue]]|topic = 'a'|lock = 30", "line 3: lock: "),
            (
                "[[queue]]|topic = 'a'|lock = '1d'",
                "line 3: share.record.lock",
            ),
            (
                "[[queue]]|topic = 'a'|config.quipu.share.filter.key = '('",
                "line 3: quipu",
            ),
            (
                "[[queue]]|topic = 'a'|dead-letter-topic = 'a'",
                "line 3: errors.",
            ),
            (
                "[[queue]]|topic = 'a'|lock = '1s'|[[queue]]|topic = 'b'|group = 'a'|lock = '2s'",
                "line 7: line 3 gives",
            ),
            (
                "[[acl]]|principal = 'a'|allow = [|'read',|'reed']",
                "line 5: allow: ",
            ),
            (
                "[[acl]]|principal = 'a'|allow = 'read'",
                "line 1: the ACL needs",
            ),
            (
                "[[acl]]|principal = 'a'|deny = 'all'|topics = '*.eu'",
                "line 4: topics: no",
            ),
            (
                "[[quota]]|user = 'a'|connections = 1",
                "line 1: a quota needs",
            ),
            ("[[quota]]|user = 'a'|fetch = 'fast'", "line 3: fetch: "),
            (
                "[prune]|topics = '*'|[[topic]]|name = 'a'",
                "line 1: [prune] must be the last",
            ),
            (
                "[[topic]]|name = 'a'|[prune]|[[topic]]|name = 'b'",
                "line 3: [prune] must be",
            ),
            (
                "[[topic]]|name = 'a'|[prune]|acls = true",
                "line 3: [prune] names acls",
            ),
        ] {
            for line_break in ["\n", "\r\n"] {
                let error = Wanted::parse(&lines.replace('|', line_break), false).unwrap_err();
                let error = format!("{error:#}");
                assert!(error.contains(expected), "{lines}: {error}");
                assert!(!error.contains("secret"), "{error}");
            }
        }
    }
}

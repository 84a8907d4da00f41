//! The difference between two views of the topics. All groups of a coordinator share it.

use std::collections::{BTreeSet, HashMap};

use quipu_model::TopicId;

use super::pattern::Pattern;
use crate::topics::TopicsView;

#[derive(Debug)]
struct Created {
    name: Box<str>,
    id: TopicId,
}

#[derive(Debug, Default)]
pub(super) struct TopicsChange {
    pub(super) deleted: BTreeSet<TopicId>,
    /// The topics that have other partitions or racks.
    pub(super) altered: Vec<TopicId>,
    created: Vec<Created>,
    pub(super) has_other_acls: bool,
    /// The created topics that each pattern so far matches.
    matching: HashMap<Box<str>, Vec<TopicId>>,
}

impl TopicsChange {
    pub(super) fn new(before: &TopicsView, after: &TopicsView) -> Self {
        let mut change = Self {
            has_other_acls: !after.has_acls_of(before),
            ..Self::default()
        };
        for name in after.touched_since(before) {
            match (before.get(name), after.get(name)) {
                (Some(old), Some(new)) if old.id == new.id => {
                    change.altered.extend((old != new).then_some(new.id));
                }
                (old, new) => {
                    let gone = old.map(|it| it.id).filter(|id| !after.exists(*id));
                    change.deleted.extend(gone);
                    change.created.extend(new.map(|it| Created {
                        name: name.into(),
                        id: it.id,
                    }));
                }
            }
        }
        change
    }

    /// Returns the created topics that have one of these names.
    pub(super) fn created_among(
        &self,
        names: &BTreeSet<Box<str>>,
    ) -> impl Iterator<Item = TopicId> {
        let created = self.created.iter();
        created
            .filter(move |it| names.contains(&it.name))
            .map(|it| it.id)
    }

    /// Returns the created topics that a pattern matches.
    pub(super) fn created_matching(&mut self, pattern: &str) -> &[TopicId] {
        if self.created.is_empty() {
            return &[];
        }
        self.matching.entry(pattern.into()).or_insert_with(|| {
            // The pattern is valid, because it was checked when its member joined.
            let Ok(pattern) = Pattern::new(pattern) else {
                return Vec::new();
            };
            let matching = self.created.iter().filter(|it| pattern.matches(&it.name));
            matching.map(|it| it.id).collect()
        })
    }
}

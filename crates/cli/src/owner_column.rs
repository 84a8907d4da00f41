//! The last column of the lists of topics and queues.

use std::io::{IsTerminal, stdout};

use quipu_notation::Owners;

/// The column is blank, and therefore invisible, unless an owner adds to the name of its topic.
pub(crate) struct OwnerColumn<'a>(Option<&'a Owners>);

impl<'a> OwnerColumn<'a> {
    pub(crate) fn new<'t>(owners: &'a Owners, mut topics: impl Iterator<Item = &'t str>) -> Self {
        let is_shown = topics.any(|topic| owners.label(topic).is_some());
        Self(is_shown.then_some(owners))
    }

    /// Like [`OwnerColumn::new`], for rows with a topic and a group.
    pub(crate) fn of_groups<'t>(
        owners: &'a Owners,
        mut rows: impl Iterator<Item = (&'t str, &'t str)>,
    ) -> Self {
        let is_shown =
            rows.any(|(topic, group)| owners.label(topic).or(owners.of_group(group)).is_some());
        Self(is_shown.then_some(owners))
    }

    pub(crate) fn group_cell(&self, (topic, group): (&str, &str)) -> String {
        match self.0.and_then(|it| it.of_group(group)) {
            Some(name) => format!("AMQP queue {name:?}"),
            None => self.cell(topic),
        }
    }

    pub(crate) fn heading(&self) -> &'static str {
        match self.0 {
            None => "",
            // People take an owner for a person, but scripts know the column by that name.
            Some(_) if stdout().is_terminal() => "USED BY",
            Some(_) => "OWNER",
        }
    }

    pub(crate) fn cell(&self, topic: &str) -> String {
        let Some(owners) = self.0 else {
            return String::new();
        };
        let owner = owners.get(topic);
        owner.map_or("-", |it| it.description.as_str()).to_owned()
    }
}

//! `quipu group list`.

use std::{collections::BTreeMap, io::Write};

use anyhow::Result;
use quipu_client::{
    Client, Error, ErrorReason, GroupListing,
    monitor::{GroupDetails, GroupKind, GroupStatistics, StatisticsQuery},
};
use quipu_notation::Owners;
use serde_json::{Value, json};

use super::{kind, listing_json};
use crate::{owner_column::OwnerColumn, table, terminal::stdout, units::format_seconds};

/// Groups of different kinds can have one name, and each gets a row.
#[derive(Default)]
struct Row<'a> {
    /// `None` for a queue and for the group of a stream, which have no coordinator of groups.
    listing: Option<&'a GroupListing>,
    /// One entry for each topic.
    figures: Vec<(GroupStatistics, GroupDetails)>,
    /// Whether the group also reads a topic that the user may not describe.
    has_hidden_topics: bool,
}

impl Row<'_> {
    fn kind(&self) -> &'static str {
        match self.listing {
            Some(listing) => kind(listing),
            None if self.figures.iter().any(|it| it.0.queue) => "queue",
            None => "stream",
        }
    }

    /// Returns the topic after which the group is named, or an empty text.
    fn own_topic(&self) -> &str {
        let mut figures = self.figures.iter().map(|it| &it.0);
        let own = figures.find(|it| self.listing.is_none() && (!it.queue || it.topic == it.group));
        own.map_or("", |it| it.topic.as_str())
    }

    /// Returns the lag in records and in seconds, if the group is measured.
    fn lag(&self) -> Option<(u64, f64)> {
        let lags = self.figures.iter().map(|(it, _)| (it.lag, it.lag_seconds));
        lags.reduce(|a, b| (a.0 + b.0, a.1.max(b.1)))
    }

    /// Returns the numbers of unsent dead letters and of lost records, if the group is measured.
    fn troubles(&self) -> Option<(u64, u64)> {
        let counts = self
            .figures
            .iter()
            .map(|(_, it)| (it.unsent_dead_letters, it.lost));
        counts.reduce(|a, b| (a.0 + b.0, a.1 + b.1))
    }

    /// Returns the number of partitions that the lag lacks.
    fn unmeasured(&self) -> u32 {
        self.figures
            .iter()
            .map(|it| it.1.unmeasured_partitions)
            .sum()
    }

    fn json(&self, name: &str, owners: &Owners) -> Value {
        // Scripts expect a text and a number in each row.
        let unlisted =
            || json!({"group": name, "kind": self.kind(), "state": "Unknown", "members": 0});
        let mut object = self.listing.map_or_else(unlisted, listing_json);
        object["lag"] = json!(self.lag().map(|it| it.0));
        object["lag_seconds"] = json!(self.lag().map(|it| it.1));
        object["unsent_dead_letters"] = json!(self.troubles().map(|it| it.0));
        if self.unmeasured() > 0 {
            object["unmeasured_partitions"] = json!(self.unmeasured());
        }
        if self.has_hidden_topics {
            object["has_hidden_topics"] = json!(true);
        }
        let of_topic = owners.get(self.own_topic()).map(|it| it.name.as_str());
        object["owner"] = json!(owners.of_group(name).or(of_topic));
        object["lost"] = json!(self.troubles().map(|it| it.1));
        object
    }

    fn cells(&self, name: &str, owner: &OwnerColumn<'_>) -> [String; 9] {
        let is_partial = self.unmeasured() > 0 || self.has_hidden_topics;
        let bound = if is_partial { ">=" } else { "" };
        [
            Some(name.to_owned()),
            Some(self.kind().to_owned()),
            self.listing.map(|it| it.state.clone()),
            self.listing.map(|it| it.members.to_string()),
            self.lag().map(|it| format!("{bound}{}", it.0)),
            self.lag()
                .map(|it| format!("{bound}{}", format_seconds(it.1))),
            self.troubles().map(|it| it.0.to_string()),
            self.troubles().map(|it| it.1.to_string()),
            Some(owner.group_cell((self.own_topic(), name))),
        ]
        .map(|it| it.unwrap_or_else(|| "-".to_owned()))
    }
}

/// Adds advice to the error for a queue or the group of a stream, which the list shows too.
pub(super) async fn explain(client: &Client, name: &str, error: Error) -> anyhow::Error {
    if !error.is(ErrorReason::UnknownGroup) {
        return error.into();
    }
    // The group of a queue or a stream starts with its topic, where the user knows another name.
    let owners = client.operations().topic_owners().await.unwrap_or_default();
    let groups = owners.iter().filter(|it| it.has_messages).filter_map(|it| {
        let rest = name.strip_prefix(&it.name)?;
        let is_own = match it.role.as_str() {
            "redis-stream" => rest.starts_with('.'),
            _ => rest.is_empty(),
        };
        is_own.then(|| format!("{}{rest}", it.topic))
    });
    let of_amqp = client.operations().group_owners().await.unwrap_or_default();
    let groups = groups.chain(of_amqp.into_iter().filter(|it| it.1 == name).map(|it| it.0));
    let query = StatisticsQuery {
        group: groups.min().unwrap_or_else(|| name.to_owned()),
        ..StatisticsQuery::default()
    };
    let report = client.monitor().report(&query).await.unwrap_or_default();
    let first = report
        .groups
        .iter()
        .find(|it| it.kind != GroupKind::Consumers);
    let advice = match first.map(|it| &it.figures) {
        Some(it) if report.details(it).is_volatile => {
            "a volatile AMQP queue: run `quipu amqp queues`".to_owned()
        }
        Some(it) if it.queue && it.topic == it.group => {
            format!("a queue: run `quipu queue describe {}`", it.topic)
        }
        Some(it) if it.queue => format!(
            "a queue: run `quipu queue describe {} --group` with its name",
            it.topic
        ),
        Some(_) => "the group of a Redis stream: use XINFO CONSUMERS and XPENDING".to_owned(),
        None => return error.into(),
    };
    anyhow::Error::from(error).context(format!("group {name:?} is no consumer group, but {advice}"))
}

pub(super) async fn run(client: &Client, topic: Option<String>, json: bool) -> Result<()> {
    let listed = client.admin().list_groups().await?;
    let report = client.monitor().report(&StatisticsQuery::default()).await?;
    let mut rows = BTreeMap::<_, Row>::new();
    for listing in &listed {
        let family = match kind(listing) {
            "share" => GroupKind::Queue,
            _ => GroupKind::Consumers,
        };
        rows.entry((&*listing.group, family)).or_default().listing = Some(listing);
    }
    for it in &report.groups {
        let key = (&*it.figures.group, it.kind);
        // The figures of a consumer group can be a second older than its deletion.
        if it.kind != GroupKind::Consumers || rows.contains_key(&key) {
            let row = rows.entry(key).or_default();
            row.figures.push((it.figures.clone(), it.details));
        }
    }
    let mut is_incomplete = false;
    if let Some(topic) = topic {
        let topic = client.operations().resolve_topic(&topic).await?;
        // A misspelled name must not look like a topic without readers.
        client.admin().describe_topic(&topic).await?;
        if report.partial_topics.contains(&topic) {
            eprintln!("warning: groups that the user may not describe read topic {topic} too");
        }
        is_incomplete =
            report.partial_topics.contains(&topic) || !report.statistics.missing_nodes.is_empty();
        rows.retain(|_, row| {
            row.figures.retain(|it| it.0.topic == topic);
            !row.figures.is_empty()
        });
    }
    for ((name, _), row) in &mut rows {
        row.has_hidden_topics = report.partial_groups.contains(*name);
    }
    if rows.values().any(|it| it.has_hidden_topics) {
        eprintln!(
            "warning: the lag of some groups lacks topics: the user needs Describe on all their topics"
        );
    }
    for node in &report.statistics.missing_nodes {
        eprintln!(
            "warning: node {node} does not respond: its queues, its groups of streams and their figures are missing"
        );
    }
    let owners = Owners::read_with_groups(client).await?;
    let mut out = stdout();
    if json {
        let groups: Value = rows
            .iter()
            .map(|(key, row)| row.json(key.0, &owners))
            .collect();
        writeln!(out, "{groups}")?;
    } else {
        let owner = OwnerColumn::of_groups(
            &owners,
            rows.iter().map(|(key, row)| (row.own_topic(), key.0)),
        );
        let rows: Vec<_> = rows
            .iter()
            .map(|(key, row)| row.cells(key.0, &owner))
            .collect();
        let columns = [
            "GROUP",
            "KIND",
            "STATE",
            "MEMBERS",
            "LAG",
            "AGE",
            "UNSENT",
            "LOST",
            owner.heading(),
        ];
        table::write(&mut out, columns, &rows)?;
    }
    // An operator deletes a topic that seems to have no reader.
    anyhow::ensure!(!is_incomplete, "the list can lack readers of the topic");
    Ok(())
}

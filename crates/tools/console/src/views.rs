//! The rows of the lists. The pages and the API show the same rows.

use std::collections::HashMap;

use quipu_client::{
    ErrorReason, Queue, Topic, TransactionState,
    monitor::{GroupKind, GroupReport, NodeUsage, Report, Statistics},
};
use quipu_notation::Owners;
use serde::{Serialize, Serializer};
use tokio::try_join;

use crate::{
    error::Result,
    listing::{Listing, Row, SortKey},
    visit::Visit,
};

#[derive(Debug, Default, Serialize)]
pub(crate) struct TopicRow {
    pub(crate) name: String,
    pub(crate) role: Option<String>,
    pub(crate) owner: Option<String>,
    pub(crate) purpose: String,
    pub(crate) team: String,
    pub(crate) partitions: u32,
    pub(crate) replication_factor: u32,
    pub(crate) records: u64,
    pub(crate) size_bytes: u64,
    pub(crate) records_per_second: f64,
    pub(crate) groups: u64,
    /// The maximum over all groups.
    pub(crate) lag: u64,
    pub(crate) lag_seconds: f64,
    /// The most partitions that the lag of one group lacks.
    pub(crate) unmeasured_partitions: u32,
    /// Whether the figures lack groups that the user may not describe.
    pub(crate) has_hidden_groups: bool,
}

impl Row for TopicRow {
    const SORT_KEYS: &[SortKey<Self>] = &[
        ("partitions", |row| row.partitions.into()),
        ("records", |row| row.records as f64),
        ("size_bytes", |row| row.size_bytes as f64),
        ("records_per_second", |row| row.records_per_second),
        ("groups", |row| row.groups as f64),
        ("lag", |row| row.lag as f64),
        ("lag_seconds", |row| row.lag_seconds),
    ];

    fn name(&self) -> &str {
        &self.name
    }
}

pub(crate) async fn topics(visit: &Visit, owners: &Owners) -> Result<Listing<TopicRow>> {
    let names = async { Ok(visit.admin().list_topics(false).await?) };
    let (topics, report) = try_join!(names, visit.report("", ""))?;
    let (groups, statistics) = (group_rows(&report), report.statistics);
    let mut rows = topic_rows(&topics, &statistics, &groups);
    for row in &mut rows {
        row.has_hidden_groups = report.partial_topics.contains(&row.name);
        row.role = owners.role(&row.name).map(str::to_owned);
        row.owner = owners.name(&row.name).map(str::to_owned);
    }
    let owner = |row: &TopicRow| owners.name(&row.name);
    Listing::with_aliases(rows, &statistics.missing_nodes, &visit.params, owner)
}

pub(crate) fn topic_rows(
    topics: &[Topic],
    statistics: &Statistics,
    groups: &[GroupRow],
) -> Vec<TopicRow> {
    let row = |topic: &Topic| TopicRow {
        name: topic.name.clone(),
        purpose: quipu_model::TopicNotes::of(&topic.config)
            .purpose
            .to_owned(),
        team: quipu_model::TopicNotes::of(&topic.config).team.to_owned(),
        partitions: topic.partitions,
        replication_factor: topic.replication_factor,
        ..TopicRow::default()
    };
    let mut rows: HashMap<_, _> = topics.iter().map(|it| (&it.name, row(it))).collect();
    for topic in &statistics.topics {
        if let Some(row) = rows.get_mut(&topic.topic) {
            row.records = topic.records;
            row.size_bytes = topic.size_bytes;
            row.records_per_second = topic.throughput.unwrap_or_default().records_in;
        }
    }
    for group in groups {
        if let Some(row) = rows.get_mut(&group.topic) {
            row.groups += 1;
            row.unmeasured_partitions = row.unmeasured_partitions.max(group.unmeasured_partitions);
            row.lag = row.lag.max(group.lag);
            row.lag_seconds = row.lag_seconds.max(group.lag_seconds);
        }
    }
    rows.into_values().collect()
}

#[derive(Debug, Serialize)]
pub(crate) struct PartitionRow {
    pub(crate) partition: u32,
    pub(crate) leader: Option<u64>,
    pub(crate) replicas: Vec<u64>,
    /// This and the next two are `None` unless the leader has reported them.
    pub(crate) log_start_offset: Option<u64>,
    pub(crate) high_watermark: Option<u64>,
    pub(crate) size_bytes: Option<u64>,
    pub(crate) records_per_second: f64,
    pub(crate) damage: Option<String>,
}

/// A topic with the figures of its partitions and groups.
#[derive(Debug)]
pub(crate) struct TopicView {
    pub(crate) topic: Topic,
    pub(crate) partitions: Vec<PartitionRow>,
    pub(crate) groups: Vec<GroupRow>,
    pub(crate) statistics: Statistics,
}

pub(crate) async fn topic(visit: &Visit, name: &str) -> Result<TopicView> {
    let described = async { Ok(visit.admin().describe_topic(name).await?) };
    let (described, report) = try_join!(described, visit.report(name, ""))?;
    let (groups, statistics) = (group_rows(&report), report.statistics);
    let figures = statistics.topics.iter().flat_map(|topic| &topic.partitions);
    let figures: HashMap<_, _> = figures.map(|it| (it.partition, *it)).collect();
    let partitions = described.partitions.into_iter().map(|partition| {
        let figures = figures.get(&partition.partition);
        PartitionRow {
            partition: partition.partition,
            leader: partition.leader.map(|node| node.id),
            replicas: partition.replicas,
            log_start_offset: figures.map(|it| it.log_start_offset),
            high_watermark: figures.map(|it| it.high_watermark),
            size_bytes: figures.map(|it| it.size_bytes),
            records_per_second: figures.map_or(0.0, |it| it.records_per_second),
            damage: Some(partition.damage).filter(|damage| !damage.is_empty()),
        }
    });
    Ok(TopicView {
        topic: described.topic.unwrap_or_default(),
        partitions: partitions.collect(),
        groups,
        statistics,
    })
}

/// The progress of a consumer group or a queue in one topic.
#[derive(Debug, Default, Serialize)]
pub(crate) struct GroupRow {
    pub(crate) group: String,
    /// Empty if the group has not committed an offset.
    pub(crate) topic: String,
    #[serde(serialize_with = "kind_name")]
    pub(crate) kind: GroupKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) members: Option<u32>,
    pub(crate) lag: u64,
    pub(crate) lag_seconds: f64,
    pub(crate) retention_ratio: f64,
    pub(crate) produced_per_second: f64,
    pub(crate) consumed_per_second: f64,
    pub(crate) in_flight: u64,
    pub(crate) delayed: u64,
    pub(crate) dead_letters: u64,
    pub(crate) unsent_dead_letters: u64,
    pub(crate) lost: u64,
    /// The partitions that the lag lacks.
    pub(crate) unmeasured_partitions: u32,
    /// Whether the group also reads topics that the user may not describe.
    pub(crate) has_hidden_topics: bool,
    /// Whether it is an AMQP queue without a topic.
    pub(crate) volatile: bool,
}

impl Row for GroupRow {
    const SORT_KEYS: &[SortKey<Self>] = &[
        ("members", |row| row.members.unwrap_or(0).into()),
        ("lag", |row| row.lag as f64),
        ("lag_seconds", |row| row.lag_seconds),
        ("retention_ratio", |row| row.retention_ratio),
        ("consumed_per_second", |row| row.consumed_per_second),
        ("in_flight", |row| row.in_flight as f64),
        ("delayed", |row| row.delayed as f64),
        ("dead_letters", |row| row.dead_letters as f64),
        ("unsent_dead_letters", |row| row.unsent_dead_letters as f64),
        ("lost", |row| row.lost as f64),
    ];
    const DEFAULT_SORT: &str = "-lag_seconds";

    fn name(&self) -> &str {
        &self.group
    }
}

pub(crate) fn group_rows(report: &Report) -> Vec<GroupRow> {
    let row = |it: &GroupReport| {
        let (topics, group, details) = (&report.statistics.topics, &it.figures, it.details);
        let topic = topics.binary_search_by_key(&&group.topic, |topic| &topic.topic);
        let throughput = topic.ok().and_then(|index| topics[index].throughput);
        GroupRow {
            group: group.group.clone(),
            topic: group.topic.clone(),
            kind: it.kind,
            members: None,
            lag: group.lag,
            lag_seconds: group.lag_seconds,
            retention_ratio: group.retention_ratio,
            produced_per_second: throughput.unwrap_or_default().records_in,
            consumed_per_second: group.consumed_per_second,
            in_flight: group.in_flight,
            delayed: group.delayed,
            dead_letters: group.dead_letters,
            unsent_dead_letters: details.unsent_dead_letters,
            lost: details.lost,
            unmeasured_partitions: details.unmeasured_partitions,
            has_hidden_topics: it.kind == GroupKind::Consumers
                && report.partial_groups.contains(&group.group),
            volatile: details.is_volatile,
        }
    };
    report.groups.iter().map(row).collect()
}

fn kind_name<S: Serializer>(kind: &GroupKind, out: S) -> std::result::Result<S::Ok, S::Error> {
    out.serialize_str(match kind {
        GroupKind::Queue => "queue",
        GroupKind::Stream => "stream",
        _ => "consumers",
    })
}

pub(crate) async fn groups(visit: &Visit, owners: &Owners) -> Result<Listing<GroupRow>> {
    let listed = async { Ok(visit.admin().list_groups().await?) };
    let (mut listed, report) = try_join!(listed, visit.report("", ""))?;
    let (mut rows, statistics) = (group_rows(&report), report.statistics);
    for row in &mut rows {
        let index = listed
            .binary_search_by_key(&&row.group, |it| &it.group)
            .ok();
        let index = index.filter(|_| row.kind != GroupKind::Stream);
        row.members = Some(index.map_or(0, |index| listed[index].members));
    }
    // Without figures, a group has either not committed yet or only records a redrive.
    let has_figures = |name: &String| rows.binary_search_by_key(&name, |it| &it.group).is_ok();
    listed.retain(|group| group.members > 0 && !has_figures(&group.group));
    rows.retain(|row| row.kind != GroupKind::Queue);
    rows.extend(listed.into_iter().map(|group| GroupRow {
        has_hidden_topics: report.partial_groups.contains(&group.group),
        group: group.group,
        members: Some(group.members),
        ..GroupRow::default()
    }));
    let owner = |row: &GroupRow| owners.name(&row.topic);
    Listing::with_aliases(rows, &statistics.missing_nodes, &visit.params, owner)
}

pub(crate) async fn queues(visit: &Visit, owners: &Owners) -> Result<Listing<GroupRow>> {
    let report = visit.report("", "").await?;
    let (mut rows, statistics) = (group_rows(&report), report.statistics);
    rows.retain(|row| row.kind == GroupKind::Queue);
    let owner = |row: &GroupRow| owners.name(&row.topic);
    Listing::with_aliases(rows, &statistics.missing_nodes, &visit.params, owner)
}

/// Returns the figures and the settings of a queue.
pub(crate) async fn queue(
    visit: &Visit,
    topic: &str,
    group: &str,
) -> Result<(GroupRow, HashMap<String, String>)> {
    let queue = Queue::with_group(visit.client(), topic, group);
    let described = async { Ok(queue.describe().await?) };
    let (described, report) = try_join!(described, visit.report(topic, ""))?;
    let mut rows = group_rows(&report).into_iter();
    let row = rows.find(|row| row.group == group && row.kind == GroupKind::Queue);
    let row = row.unwrap_or_default();
    Ok((row, described.settings))
}

#[derive(Debug, Serialize)]
pub(crate) struct NodeRow {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) rack: String,
    /// `up`, `draining` or `unreachable`.
    pub(crate) state: &'static str,
    pub(crate) controller: bool,
    pub(crate) replicas: u32,
    pub(crate) leaders: u32,
    #[serde(skip)]
    pub(crate) usage: Option<NodeUsage>,
}

pub(crate) async fn nodes(visit: &Visit, statistics: &Statistics) -> Result<Vec<NodeRow>> {
    let cluster = visit.admin().describe_cluster().await?;
    let rows = cluster.nodes.into_iter().map(|node| {
        let state = cluster.states.iter().find(|state| state.id == node.id);
        let state = state.cloned().unwrap_or_default();
        let usage = statistics.nodes.iter().find(|(id, _)| *id == node.id);
        NodeRow {
            id: node.id,
            address: node.address,
            rack: state.rack,
            state: match state.draining {
                // Neither the describing node nor the console reaches it.
                _ if !state.reached && statistics.missing_nodes.contains(&node.id) => "unreachable",
                true => "draining",
                false => "up",
            },
            controller: cluster.controller_id == node.id,
            replicas: state.replicas,
            leaders: state.leaders,
            usage: usage.map(|(_, usage)| usage.clone()),
        }
    });
    Ok(rows.collect())
}

#[derive(Debug, Serialize)]
pub(crate) struct ClientRow {
    pub(crate) client_id: String,
    pub(crate) user: String,
    pub(crate) records_in_per_second: f64,
    pub(crate) bytes_in_per_second: f64,
    pub(crate) bytes_out_per_second: f64,
}

impl Row for ClientRow {
    const SORT_KEYS: &[SortKey<Self>] = &[
        ("records_in_per_second", |row| row.records_in_per_second),
        ("bytes_in_per_second", |row| row.bytes_in_per_second),
        ("bytes_out_per_second", |row| row.bytes_out_per_second),
    ];
    const DEFAULT_SORT: &str = "-bytes_in_per_second";

    fn name(&self) -> &str {
        &self.client_id
    }
}

pub(crate) async fn clients(visit: &Visit) -> Result<Listing<ClientRow>> {
    let statistics = visit.statistics("", "").await?;
    let rows = statistics.clients.into_iter().map(|client| {
        let throughput = client.throughput.unwrap_or_default();
        ClientRow {
            client_id: client.client_id,
            user: client.user,
            records_in_per_second: throughput.records_in,
            bytes_in_per_second: throughput.bytes_in,
            bytes_out_per_second: throughput.bytes_out,
        }
    });
    Listing::new(rows.collect(), &statistics.missing_nodes, &visit.params)
}

#[derive(Debug, Serialize)]
pub(crate) struct TransactionRow {
    pub(crate) id: String,
    pub(crate) state: String,
    pub(crate) producer_id: String,
    pub(crate) timeout_seconds: f64,
    /// `None` if the transaction has ended.
    pub(crate) started_at: Option<i64>,
    #[serde(skip)]
    pub(crate) is_abortable: bool,
}

impl Row for TransactionRow {
    const SORT_KEYS: &[SortKey<Self>] = &[("started_at", |row| {
        row.started_at.unwrap_or(i64::MAX) as f64
    })];
    const DEFAULT_SORT: &str = "started_at";

    fn name(&self) -> &str {
        &self.id
    }
}

pub(crate) async fn transactions(visit: &Visit) -> Result<Listing<TransactionRow>> {
    let listed = visit.client().transactions().list(None).await?;
    let rows = listed.into_iter().map(|transaction| TransactionRow {
        id: transaction.transactional_id,
        state: format!("{:?}", transaction.state).to_lowercase(),
        producer_id: transaction.producer.id.to_string(),
        timeout_seconds: transaction.timeout.as_secs_f64(),
        started_at: transaction.started_at.map(|time| time.get()),
        is_abortable: transaction.state == TransactionState::Ongoing,
    });
    Listing::new(rows.collect(), &[], &visit.params)
}

/// A user or a role with its ACLs.
#[derive(Debug, Default, Serialize)]
pub(crate) struct PrincipalRow {
    pub(crate) principal: String,
    pub(crate) has_password: bool,
    pub(crate) has_access_key: bool,
    pub(crate) roles: Vec<String>,
    pub(crate) acls: Vec<String>,
}

impl Row for PrincipalRow {
    fn name(&self) -> &str {
        &self.principal
    }
}

/// Returns `None` if the cluster is insecure.
pub(crate) async fn principals(visit: &Visit) -> Result<Option<Listing<PrincipalRow>>> {
    let access = visit.client().access();
    let (users, acls) = match try_join!(access.list_users(), access.list_acls()) {
        Err(error) if error.is(ErrorReason::SecurityDisabled) => return Ok(None),
        listed => listed?,
    };
    let mut rows = HashMap::<String, PrincipalRow>::new();
    for user in users {
        let row = rows.entry(format!("User:{}", user.name)).or_default();
        row.has_password = !user.mechanisms.is_empty();
        row.has_access_key = user.has_access_key;
        row.roles = user.roles;
    }
    for acl in acls {
        let row = rows.entry(acl.principal.to_string()).or_default();
        row.acls.push(acl.to_string());
    }
    let rows = rows.into_iter();
    let rows = rows.map(|(principal, row)| PrincipalRow { principal, ..row });
    Listing::new(rows.collect(), &[], &visit.params).map(Some)
}

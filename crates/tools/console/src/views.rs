//! The rows of the lists. The pages and the API show the same rows.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use quipu_client::{
    ErrorReason, Queue, Topic, TransactionState,
    monitor::{
        Coverage, Figure, GroupKind, GroupReport, NodeUsage, Report, Statistics, TopicStatistics,
    },
};
use quipu_notation::{
    Owners,
    blockers::{self, Blocker},
};
use serde::{Serialize, Serializer};
use tokio::try_join;

use crate::{
    error::Result,
    listing::{Listing, Row, SortKey},
    visit::Visit,
};

/// The API has numbers, and says in the field `is_complete` whether they are only lower bounds.
pub(crate) fn lower_bound<T, S>(figure: &Figure<T>, out: S) -> std::result::Result<S::Ok, S::Error>
where
    T: Copy + Default + Serialize,
    S: Serializer,
{
    figure.lower_bound().serialize(out)
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct TopicRow {
    pub(crate) name: String,
    pub(crate) role: Option<String>,
    pub(crate) owner: Option<String>,
    pub(crate) purpose: String,
    pub(crate) team: String,
    pub(crate) partitions: u32,
    pub(crate) replication_factor: u32,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) records: Figure<u64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) size_bytes: Figure<u64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) records_per_second: Figure<f64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) groups: Figure<u64>,
    /// The maximum over all groups.
    #[serde(serialize_with = "lower_bound")]
    pub(crate) lag: Figure<u64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) lag_seconds: Figure<f64>,
    /// The most partitions that the lag of one group lacks.
    pub(crate) unmeasured_partitions: u32,
    /// Whether the figures lack groups that the user may not describe.
    pub(crate) has_hidden_groups: bool,
    pub(crate) is_complete: bool,
}

impl Row for TopicRow {
    const SORT_KEYS: &[SortKey<Self>] = &[
        ("partitions", |row| row.partitions.into()),
        ("records", |row| row.records.lower_bound() as f64),
        ("size_bytes", |row| row.size_bytes.lower_bound() as f64),
        ("records_per_second", |row| {
            row.records_per_second.lower_bound()
        }),
        ("groups", |row| row.groups.lower_bound() as f64),
        ("lag", |row| row.lag.lower_bound() as f64),
        ("lag_seconds", |row| row.lag_seconds.lower_bound()),
    ];

    fn name(&self) -> &str {
        &self.name
    }
}

pub(crate) async fn topics(visit: &Visit, owners: &Owners) -> Result<Listing<TopicRow>> {
    let names = async { Ok(visit.admin().list_topics(false).await?) };
    let (topics, report) = try_join!(names, visit.report("", ""))?;
    let mut rows = topic_rows(&topics, &report);
    let blockers = queue_blockers(visit, &report).await.unwrap_or_default();
    for row in &mut rows {
        if blockers.iter().any(|it| it.topics.contains(&row.name)) {
            row.lag = Coverage::Partial.of(row.lag.lower_bound());
            row.lag_seconds = Coverage::Partial.of(row.lag_seconds.lower_bound());
            row.is_complete = false;
        }
        row.role = owners.role(&row.name).map(str::to_owned);
        row.owner = owners.name(&row.name).map(str::to_owned);
    }
    let owner = |row: &TopicRow| owners.name(&row.name);
    Listing::with_aliases(rows, &report.statistics.missing_nodes, &visit.params, owner)
}

/// Returns the transactions that hold back queues, or `None` if they are unknown.
pub(crate) async fn queue_blockers(visit: &Visit, report: &Report) -> Option<Vec<Blocker>> {
    let queues = report.statistics.groups.iter().filter(|it| it.queue);
    blockers::find(visit.client(), &Vec::from_iter(queues.cloned())).await
}

pub(crate) fn topic_rows(topics: &[Topic], report: &Report) -> Vec<TopicRow> {
    let mut readers = HashMap::<&str, Vec<&GroupReport>>::new();
    for group in &report.groups {
        readers.entry(&group.figures.topic).or_default().push(group);
    }
    let row = |topic: &Topic| {
        let (name, notes) = (&topic.name, quipu_model::TopicNotes::of(&topic.config));
        let (figures, own) = (figures_of(report, name), report.coverage_of_topic(name));
        let readers = || readers.get(name.as_str()).into_iter().flatten();
        let listed = report.coverage_of_readers(name);
        let lags = readers()
            .map(|it| report.coverage_of_group(it))
            .fold(listed, Coverage::max);
        TopicRow {
            name: name.clone(),
            role: None,
            owner: None,
            purpose: notes.purpose.to_owned(),
            team: notes.team.to_owned(),
            partitions: topic.partitions,
            replication_factor: topic.replication_factor,
            records: own.of(figures.map_or(0, |it| it.records)),
            size_bytes: own.of(figures.map_or(0, |it| it.size_bytes)),
            records_per_second: records_in(report, name),
            groups: listed.of(readers().count() as u64),
            lag: lags.of(readers().map(|it| it.figures.lag).max().unwrap_or(0)),
            lag_seconds: lags.of(readers()
                .map(|it| it.figures.lag_seconds)
                .fold(0.0, f64::max)),
            unmeasured_partitions: readers()
                .map(|it| it.details.unmeasured_partitions)
                .max()
                .unwrap_or(0),
            has_hidden_groups: report.partial_topics.contains(name),
            is_complete: lags == Coverage::Whole,
        }
    };
    topics.iter().map(row).collect()
}

fn figures_of<'a>(report: &'a Report, topic: &str) -> Option<&'a TopicStatistics> {
    let all = &report.statistics.topics;
    let found = all.binary_search_by_key(&topic, |it| &it.topic);
    all.get(found.ok()?)
}

fn records_in(report: &Report, topic: &str) -> Figure<f64> {
    let throughput = figures_of(report, topic).and_then(|it| it.throughput);
    let coverage = report.coverage_of_topic(topic);
    coverage.of(throughput.unwrap_or_default().records_in)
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
    #[serde(serialize_with = "lower_bound")]
    pub(crate) records_per_second: Figure<f64>,
    pub(crate) damage: Option<String>,
}

/// A topic with the figures of its partitions and groups.
#[derive(Debug)]
pub(crate) struct TopicView {
    pub(crate) topic: Topic,
    pub(crate) partitions: Vec<PartitionRow>,
    pub(crate) groups: Vec<GroupRow>,
    pub(crate) report: Report,
}

pub(crate) async fn topic(visit: &Visit, name: &str) -> Result<TopicView> {
    let described = async { Ok(visit.admin().describe_topic(name).await?) };
    let (described, report) = try_join!(described, visit.report(name, ""))?;
    let figures = report
        .statistics
        .topics
        .iter()
        .flat_map(|topic| &topic.partitions);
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
            records_per_second: figures
                .map_or(Figure::Unknown, |it| Figure::Known(it.records_per_second)),
            damage: Some(partition.damage).filter(|damage| !damage.is_empty()),
        }
    });
    Ok(TopicView {
        topic: described.topic.unwrap_or_default(),
        partitions: partitions.collect(),
        groups: group_rows(&report),
        report,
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
    #[serde(serialize_with = "lower_bound")]
    pub(crate) lag: Figure<u64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) lag_seconds: Figure<f64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) retention_ratio: Figure<f64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) produced_per_second: Figure<f64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) consumed_per_second: Figure<f64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) in_flight: Figure<u64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) delayed: Figure<u64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) dead_letters: Figure<u64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) unsent_dead_letters: Figure<u64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) lost: Figure<u64>,
    /// The partitions that the lag lacks.
    pub(crate) unmeasured_partitions: u32,
    /// Whether the group also reads topics that the user may not describe.
    pub(crate) has_hidden_topics: bool,
    /// Whether it is an AMQP queue without a topic.
    pub(crate) volatile: bool,
    pub(crate) is_complete: bool,
}

impl GroupRow {
    /// The messages behind an open transaction are in no count of a queue.
    pub(crate) fn hold_back(&mut self, blockers: &[Blocker]) {
        let is_held = blockers.iter().any(|it| it.topics.contains(&self.topic));
        if is_held && self.kind == GroupKind::Queue {
            self.lag = Coverage::Partial.of(self.lag.lower_bound());
            self.lag_seconds = Coverage::Partial.of(self.lag_seconds.lower_bound());
            self.is_complete = false;
        }
    }
}

impl Row for GroupRow {
    const SORT_KEYS: &[SortKey<Self>] = &[
        ("members", |row| row.members.unwrap_or(0).into()),
        ("lag", |row| row.lag.lower_bound() as f64),
        ("lag_seconds", |row| row.lag_seconds.lower_bound()),
        ("retention_ratio", |row| row.retention_ratio.lower_bound()),
        ("consumed_per_second", |row| {
            row.consumed_per_second.lower_bound()
        }),
        ("in_flight", |row| row.in_flight.lower_bound() as f64),
        ("delayed", |row| row.delayed.lower_bound() as f64),
        ("dead_letters", |row| row.dead_letters.lower_bound() as f64),
        ("unsent_dead_letters", |row| {
            row.unsent_dead_letters.lower_bound() as f64
        }),
        ("lost", |row| row.lost.lower_bound() as f64),
    ];
    const DEFAULT_SORT: &str = "-lag_seconds";

    fn name(&self) -> &str {
        &self.group
    }
}

pub(crate) fn group_rows(report: &Report) -> Vec<GroupRow> {
    let row = |it: &GroupReport| {
        let (group, details) = (&it.figures, it.details);
        let coverage = report.coverage_of_group(it);
        let of_letters = report.coverage_of_dead_letters(it);
        GroupRow {
            group: group.group.clone(),
            topic: group.topic.clone(),
            kind: it.kind,
            members: None,
            lag: coverage.of(group.lag),
            lag_seconds: coverage.of(group.lag_seconds),
            retention_ratio: coverage.of(group.retention_ratio),
            produced_per_second: records_in(report, &group.topic),
            consumed_per_second: coverage.of(group.consumed_per_second),
            in_flight: coverage.of(group.in_flight),
            delayed: coverage.of(group.delayed),
            dead_letters: of_letters.of(group.dead_letters),
            unsent_dead_letters: coverage.of(details.unsent_dead_letters),
            lost: coverage.of(details.lost),
            unmeasured_partitions: details.unmeasured_partitions,
            has_hidden_topics: it.kind == GroupKind::Consumers
                && report.partial_groups.contains(&group.group),
            volatile: details.is_volatile,
            is_complete: coverage.max(of_letters) == Coverage::Whole,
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
    let mut rows = group_rows(&report);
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
    let kinds = [GroupKind::Consumers, GroupKind::Stream];
    let [consumers, streams] = kinds.map(|it| report.coverage_of_groups(it));
    let listing =
        Listing::with_aliases(rows, &report.statistics.missing_nodes, &visit.params, owner);
    Ok(listing?.covering(consumers.max(streams)))
}

pub(crate) fn queues(visit: &Visit, report: &Report, owners: &Owners) -> Result<Listing<GroupRow>> {
    let mut rows = group_rows(report);
    rows.retain(|row| row.kind == GroupKind::Queue);
    let owner = |row: &GroupRow| owners.name(&row.topic);
    let listing =
        Listing::with_aliases(rows, &report.statistics.missing_nodes, &visit.params, owner);
    Ok(listing?.covering(report.coverage_of_groups(GroupKind::Queue)))
}

#[derive(Debug)]
pub(crate) struct QueueView {
    pub(crate) row: GroupRow,
    pub(crate) settings: Figure<BTreeMap<String, String>>,
    pub(crate) report: Report,
}

pub(crate) async fn queue(visit: &Visit, topic: &str, group: &str) -> Result<QueueView> {
    let report = visit.report(topic, "").await?;
    let mut rows = group_rows(&report).into_iter();
    let row = rows.find(|row| row.group == group && row.kind == GroupKind::Queue);
    // The description has the length of the queue, so it would wait for the missing leader.
    let settings = match report.coverage_of_topic(topic) {
        Coverage::Whole => {
            let queue = Queue::with_group(visit.client(), topic, group);
            settings(queue.describe().await?.settings)
        }
        _ => Figure::Unknown,
    };
    Ok(QueueView {
        row: row.unwrap_or_default(),
        settings,
        report,
    })
}

/// A broker sends all settings with their defaults, or none if the user lacks the right.
pub(crate) fn settings(described: HashMap<String, String>) -> Figure<BTreeMap<String, String>> {
    match described.is_empty() {
        true => Figure::Hidden,
        false => Figure::Known(described.into_iter().collect()),
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct NodeRow {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) rack: String,
    /// `up`, `draining` or `unreachable`.
    pub(crate) state: &'static str,
    #[serde(skip)]
    pub(crate) is_draining: bool,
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
            is_draining: state.draining,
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
    let report = visit.report("", "").await?;
    let (coverage, statistics) = (report.coverage_of_nodes(), report.statistics);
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
    Ok(Listing::new(rows.collect(), &statistics.missing_nodes, &visit.params)?.covering(coverage))
}

#[derive(Debug, Serialize)]
pub(crate) struct TransactionRow {
    pub(crate) id: String,
    pub(crate) state: String,
    pub(crate) producer_id: String,
    pub(crate) timeout_seconds: f64,
    /// `None` if the transaction has ended.
    pub(crate) started_at: Option<i64>,
    /// The topics in which it has open records. `None` if they are unknown.
    pub(crate) topics: Option<BTreeSet<String>>,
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
    let transactions = visit.client().transactions();
    let (listed, open) = tokio::join!(transactions.list(None), transactions.open());
    let rows = listed?.into_iter().map(|transaction| TransactionRow {
        topics: open.as_ref().ok().map(|open| {
            let own = open
                .iter()
                .filter(|it| it.producer.id == transaction.producer.id);
            own.map(|it| it.topic.clone()).collect()
        }),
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

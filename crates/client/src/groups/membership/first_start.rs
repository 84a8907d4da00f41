//! The first start of a group that begins at the end of its topics.
//!
//! A member commits the start of all partitions at once, before it joins. So a partition without a
//! commit is always newer than the group, and its owner reads it from its first record.

use futures::{StreamExt, TryStreamExt, stream};
use regex_lite::Regex;

use super::{start::is_refusal, *};
use crate::{
    Admin,
    cluster::Cluster,
    consumer::Lookup,
    groups::admin::{GroupOffset, commit_first_start},
};

const MAX_CONCURRENT_LOOKUPS: usize = 64;

impl MembershipManager {
    /// Waits until the group has had its first start. Returns `false` if the consumer is closed
    /// meanwhile.
    pub(super) async fn await_first_start(&mut self) -> Result<bool> {
        if !self.config.starts_at_end() {
            return Ok(true);
        }
        let starting = Box::pin(start_patiently(self.progress.cluster(), &self.config));
        tokio::select! {
            started = starting => started.map(|()| true),
            // A member without partitions gets no other command than `Close`.
            _ = self.commands.recv() => Ok(false),
        }
    }
}

async fn start_patiently(cluster: &Arc<Cluster>, config: &GroupConfig) -> Result<()> {
    let (began, warnings, mut attempt) = (Instant::now(), OutageWarnings::default(), 0);
    loop {
        let Err(error) = start_if_new(cluster, config).await else {
            return Ok(());
        };
        // A topic can be deleted or replaced between two steps.
        if !(error.is_retryable() || error.is_unknown_resource() || is_refusal(&error)) {
            return Err(error);
        }
        if warnings.is_due(began.elapsed()) {
            tracing::warn!(group = config.group, %error, "the group cannot start: retrying");
        }
        attempt += 1;
        sleep(backoff(attempt, INITIAL_BACKOFF, MAX_START_BACKOFF)).await;
    }
}

async fn start_if_new(cluster: &Arc<Cluster>, config: &GroupConfig) -> Result<()> {
    let pattern = config.pattern.as_deref().map(compile).transpose()?;
    let is_read = |topic: &str| {
        config.topics.iter().any(|it| it == topic)
            || pattern.as_ref().is_some_and(|it| it.is_match(topic))
    };
    let admin = Admin::new(Arc::clone(cluster));
    let stored = admin.list_group_offsets(&config.group).await?;
    if stored.iter().any(|it| is_read(&it.topic)) {
        return Ok(());
    }
    let (topics, mut lookups) = (admin.list_topics(false).await?, Vec::new());
    for topic in topics.iter().filter(|it| is_read(&it.name)) {
        lookups.extend((0..topic.partitions).map(|it| find(cluster, config, &topic.name, it)));
    }
    if lookups.is_empty() {
        return Ok(());
    }
    let lookups = stream::iter(lookups).buffer_unordered(MAX_CONCURRENT_LOOKUPS);
    let offsets: Vec<_> = lookups.try_collect().await?;
    commit_first_start(cluster, &config.group, &offsets).await
}

async fn find(
    cluster: &Arc<Cluster>,
    config: &GroupConfig,
    topic: &str,
    partition: u32,
) -> Result<GroupOffset> {
    let lookup = Lookup::new(cluster, topic, partition, config.consumer.isolation);
    let cursor = lookup.start(config.start, false).await?;
    Ok(GroupOffset::new(topic, partition, cursor.offset).at_cursor(cursor))
}

/// Like the coordinator, this matches complete names.
fn compile(pattern: &str) -> Result<Regex> {
    // An unbalanced `)` would close the group that anchors the pattern.
    let anchored = Regex::new(pattern).and_then(|_| Regex::new(&format!("^(?:{pattern})$")));
    anchored.map_err(|error| {
        Error::invalid(format_args!(
            "pattern {pattern:?} is invalid for a group that starts at the end: {error}"
        ))
    })
}

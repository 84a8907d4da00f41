//! One look of a steward at both clusters.

use std::{sync::Arc, time::Duration};

use quipu_metadata::{BrokerError, MetadataImage, Topic};
use quipu_model::TimestampMs;
use quipu_proto::{internal::v1::MirroredTopic, v1::MirrorState};

use crate::{
    board::{Board, shortened},
    host::{Host, Known},
    peer::Reports,
    selection::Selection,
    source::{Catalog, Source},
};

/// The time after a promotion for which late writes to the source are noticed.
const WATCH_TIME: Duration = Duration::from_hours(1);

pub(super) fn is_running(state: MirrorState) -> bool {
    matches!(state, MirrorState::Mirroring | MirrorState::Promoting)
}

pub(super) fn is_watched(topic: &MirroredTopic, now: TimestampMs) -> bool {
    topic.state() == MirrorState::Promoted
        && !topic.is_failover
        && now.since(TimestampMs::new(topic.synced_ms)) < WATCH_TIME
}

/// What one loop of a steward keeps between its rounds.
pub(super) struct Visitor<'a> {
    pub(super) host: &'a Host,
    pub(super) board: &'a Board,
    pub(super) mirror: Known,
    source: Option<Arc<dyn Source>>,
}

pub(super) struct Round<'a> {
    pub(super) visitor: &'a Visitor<'a>,
    pub(super) image: Arc<MetadataImage>,
    pub(super) source: Arc<dyn Source>,
    pub(super) catalog: Catalog,
    pub(super) selection: Selection,
    pub(super) reports: Reports,
    /// A time before the reports.
    pub(super) began: TimestampMs,
}

impl<'a> Visitor<'a> {
    pub(super) fn new(host: &'a Host, board: &'a Board, mirror: Known) -> Self {
        Self {
            host,
            board,
            mirror,
            source: None,
        }
    }

    pub(super) fn has_topic_in(&self, state: MirrorState) -> bool {
        self.has_topic(|it| it.state() == state)
    }

    pub(super) fn has_topic(&self, test: impl Fn(&MirroredTopic) -> bool) -> bool {
        let image = self.host.node.metadata.image();
        let mut all = image.topics().filter_map(|it| it.mirrored());
        all.any(|it| it.mirror == self.mirror.spec.name && test(it))
    }

    /// Returns `None` if nothing needs the source.
    pub(super) async fn visit(&mut self) -> Result<Option<Round<'_>>, BrokerError> {
        let (host, before) = (self.host, self.mirror.clone());
        host.refresh(&mut self.mirror);
        let (stored, began) = (&self.mirror.stored, host.node.now());
        let known = self
            .source
            .take()
            .filter(|_| before.has_source_of(&self.mirror));
        let is_needed = is_running(stored.state()) || self.has_topic(|it| is_running(it.state()));
        if !is_needed {
            self.board
                .notes
                .lock()
                .problems
                .retain(|subject, _| *subject == "promotion");
        }
        // A paused mirror still reserves the names of new topics.
        let is_watching =
            stored.state() == MirrorState::Paused || self.has_topic(|it| is_watched(it, began));
        if stored.is_restored || !(is_needed || is_watching) {
            return Ok(None);
        }
        let source = known.map_or_else(|| host.open(&self.mirror, ""), Ok)?;
        let catalog = match self.mirror.catalog(&*source).await {
            // An operator may switch the source off after the promotion.
            Err(_) if !is_needed => return Ok(None),
            catalog => catalog?,
        };
        self.source = Some(Arc::clone(&source));
        Ok(Some(Round {
            selection: Selection::new(&self.mirror)?,
            reports: Reports::collect(host, &self.mirror).await,
            image: host.node.metadata.image(),
            visitor: self,
            source,
            catalog,
            began,
        }))
    }

    /// Replaces the problems of a subject, and logs the new ones.
    pub(super) fn note(&self, subject: &'static str, problems: Result<Vec<String>, BrokerError>) {
        let problems = shortened(problems.unwrap_or_else(|it| vec![format!("{subject}: {it}")]));
        let known = self
            .board
            .notes
            .lock()
            .problems
            .insert(subject, problems.clone())
            .unwrap_or_default();
        for problem in problems.iter().filter(|it| !known.contains(it)) {
            tracing::warn!(
                mirror = self.mirror.spec.name,
                problem,
                "a mirror has a problem"
            );
        }
    }
}

impl Round<'_> {
    /// Returns the topics of the mirror that pass a test.
    pub(super) fn topics(
        &self,
        test: impl Fn(&MirroredTopic) -> bool,
    ) -> Vec<(&Arc<Topic>, &MirroredTopic)> {
        let mut topics = self.image.mirrored_topics(&self.visitor.mirror.spec.name);
        topics.retain(|it| test(it.1));
        topics
    }
}

//! The rows of the list of push subscriptions.

use quipu_client::{
    Subscriptions,
    monitor::{Figure, GroupKind},
};
use quipu_notation::webhooks::Delivery;
use serde::Serialize;
use tokio::try_join;

use crate::{
    error::Result,
    listing::{Listing, Row, SortKey},
    views::{self, lower_bound},
    visit::Visit,
};

#[derive(Debug, Serialize)]
pub(crate) struct SubscriptionRow {
    pub(crate) group: String,
    pub(crate) topic: String,
    /// The scheme and the host of the endpoint. Many services put a token into the rest of the URL.
    pub(crate) origin: String,
    pub(crate) disabled: bool,
    /// The failed deliveries since the latest success.
    pub(crate) failures: u64,
    /// `Unknown` if a node that delivers is missing.
    #[serde(skip)]
    pub(crate) delivery: Figure<Delivery>,
    pub(crate) is_complete: bool,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) lag: Figure<u64>,
    /// The messages that wait for their time or for a retry.
    #[serde(serialize_with = "lower_bound")]
    pub(crate) delayed: Figure<u64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) consumed_per_second: Figure<f64>,
    #[serde(serialize_with = "lower_bound")]
    pub(crate) dead_letters: Figure<u64>,
}

impl Row for SubscriptionRow {
    const SORT_KEYS: &[SortKey<Self>] = &[
        ("lag", |row| row.lag.lower_bound() as f64),
        ("dead_letters", |row| row.dead_letters.lower_bound() as f64),
    ];

    fn name(&self) -> &str {
        &self.group
    }
}

pub(crate) async fn list(visit: &Visit) -> Result<Listing<SubscriptionRow>> {
    let subscriptions = Subscriptions::new(visit.client());
    let listed = async {
        Ok(try_join!(
            subscriptions.list(),
            subscriptions.list_disabled()
        )?)
    };
    let ((all, disabled), report) = try_join!(listed, visit.report("", ""))?;
    let mut queues = views::group_rows(&report);
    queues.retain(|it| it.kind == GroupKind::Queue);
    let unmeasured = views::GroupRow::default();
    let rows = all.into_iter().map(|subscription| {
        let queue = subscription.queue.unwrap_or_default();
        let is_own = |it: &&views::GroupRow| it.group == queue.group && it.topic == queue.topic;
        let figures = queues.iter().find(is_own).unwrap_or(&unmeasured);
        let delivery = Delivery::of(&queue, &disabled, &report);
        let parts = subscription.url.split(['/', '?', '#']).take(3);
        SubscriptionRow {
            origin: parts.collect::<Vec<_>>().join("/"),
            disabled: delivery == Delivery::Disabled,
            failures: match delivery {
                Delivery::Failing { failures, .. } => failures,
                _ => 0,
            },
            delivery: match (delivery, figures.lag) {
                (Delivery::Active, Figure::Partial(_) | Figure::Unknown) => Figure::Unknown,
                (delivery, _) => Figure::Known(delivery),
            },
            is_complete: figures.is_complete,
            lag: figures.lag,
            delayed: figures.delayed,
            consumed_per_second: figures.consumed_per_second,
            dead_letters: figures.dead_letters,
            group: queue.group,
            topic: queue.topic,
        }
    });
    Listing::new(
        rows.collect(),
        &report.statistics.missing_nodes,
        &visit.params,
    )
}

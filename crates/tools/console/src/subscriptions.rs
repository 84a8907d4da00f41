//! The rows of the list of push subscriptions.

use quipu_client::Subscriptions;
use serde::Serialize;
use tokio::try_join;

use crate::{
    error::Result,
    listing::{Listing, Row, SortKey},
    visit::Visit,
};

#[derive(Debug, Serialize)]
pub(crate) struct SubscriptionRow {
    pub(crate) group: String,
    pub(crate) topic: String,
    /// The scheme and the host of the endpoint. Many services put a token into the rest of the URL.
    pub(crate) origin: String,
    pub(crate) disabled: bool,
    pub(crate) lag: u64,
    /// The messages that wait for their time or for a retry.
    pub(crate) delayed: u64,
    pub(crate) consumed_per_second: f64,
    pub(crate) dead_letters: u64,
}

impl Row for SubscriptionRow {
    const SORT_KEYS: &[SortKey<Self>] = &[
        ("lag", |row| row.lag as f64),
        ("dead_letters", |row| row.dead_letters as f64),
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
    let ((all, disabled), statistics) = try_join!(listed, visit.statistics("", ""))?;
    let rows = all.into_iter().map(|subscription| {
        let queue = subscription.queue.unwrap_or_default();
        let mut figures = statistics.groups.iter();
        let figures =
            figures.find(|it| it.queue && it.group == queue.group && it.topic == queue.topic);
        let figures = figures.cloned().unwrap_or_default();
        let parts = subscription.url.split(['/', '?', '#']).take(3);
        SubscriptionRow {
            origin: parts.collect::<Vec<_>>().join("/"),
            disabled: disabled.contains(&queue),
            lag: figures.lag,
            delayed: figures.delayed,
            consumed_per_second: figures.consumed_per_second,
            dead_letters: figures.dead_letters,
            group: queue.group,
            topic: queue.topic,
        }
    });
    Listing::new(rows.collect(), &statistics.missing_nodes, &visit.params)
}

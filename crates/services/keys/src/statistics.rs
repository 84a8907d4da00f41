//! The figures of the keyspace, for any node.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_keyspace::{ListStatistics, Statistics};
use quipu_metadata::BrokerError;
use quipu_proto::peer::v1::{
    CountSubscriptions, KeyspaceMeasurement, KeyspaceReply, ListMeasurement, SubscriptionCount,
    keyspace_call::Action,
};

use crate::keys::Keys;

impl Keys {
    /// Asks the leader for its figures. Returns `None` if the cluster has no keyspace.
    pub fn keyspace_statistics(&self) -> BoxFuture<'_, Result<Option<Statistics>, BrokerError>> {
        Box::pin(async move {
            Ok(self
                .inquire(Action::Measure(true))
                .await?
                .measurement
                .map(decode))
        })
    }

    /// Counts the subscribers of some channels, or of all channels and patterns for an empty list.
    /// The reply omits those without subscribers.
    pub fn count_subscriptions(
        &self,
        channels: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<Vec<SubscriptionCount>, BrokerError>> {
        let action = Action::Count(CountSubscriptions { channels });
        Box::pin(async move { Ok(self.inquire(action).await?.counts) })
    }

    async fn inquire(&self, action: Action) -> Result<KeyspaceReply, BrokerError> {
        match self.knows_keyspace() {
            true => self.ask_keyspace(action).await,
            false => Ok(KeyspaceReply::default()),
        }
    }
}

pub(crate) fn encode(statistics: Statistics) -> KeyspaceMeasurement {
    let lists = statistics
        .longest_lists
        .into_iter()
        .map(|it| ListMeasurement {
            database: it.database.into(),
            key: it.key,
            length: it.length as u64,
            oldest_age_ms: it.oldest_age.as_millis() as u64,
            waiters: it.waiters as u64,
        });
    KeyspaceMeasurement {
        used_bytes: statistics.used_bytes as u64,
        peak_bytes: statistics.peak_bytes as u64,
        max_bytes: statistics.max_bytes as u64,
        keys: statistics.databases.map(|it| it.0 as u64).into(),
        expiring_keys: statistics.databases.map(|it| it.1 as u64).into(),
        scripts: statistics.scripts as u64,
        waiters: statistics.waiters as u64,
        refusals: statistics.refusals,
        longest_lists: lists.collect(),
    }
}

fn decode(measured: KeyspaceMeasurement) -> Statistics {
    let lists = measured.longest_lists.into_iter().map(|it| ListStatistics {
        database: it.database as u8,
        key: it.key,
        length: it.length as usize,
        oldest_age: Duration::from_millis(it.oldest_age_ms),
        waiters: it.waiters as usize,
    });
    let at = |counts: &[u64], database: usize| counts.get(database).map_or(0, |it| *it as usize);
    Statistics {
        used_bytes: measured.used_bytes as usize,
        peak_bytes: measured.peak_bytes as usize,
        max_bytes: measured.max_bytes as usize,
        keys: measured.keys.iter().sum::<u64>() as usize,
        databases: std::array::from_fn(|it| {
            (at(&measured.keys, it), at(&measured.expiring_keys, it))
        }),
        scripts: measured.scripts as usize,
        waiters: measured.waiters as usize,
        refusals: measured.refusals,
        largest_sorted_sets: Vec::new(),
        longest_lists: lists.collect(),
    }
}

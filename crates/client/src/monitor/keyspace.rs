//! The figures of the keys of Redis clients.

use bytes::Bytes;
use quipu_proto::v1;

/// The use of the keyspace. The numbers are 0 without Describe on the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct KeyspaceStatistics {
    /// The memory of the keyspace on its leader.
    pub used_bytes: u64,
    /// The limit for that memory.
    pub max_bytes: u64,
    /// The keys of all databases.
    pub keys: u64,
    /// The clients that wait in a blocking pop.
    pub blocked_clients: u64,
    /// The writes that the current leader has refused for lack of memory.
    pub refused_writes: u64,
    /// Those of the ten longest lists that the client may describe, the longest first.
    pub longest_lists: Vec<ListStatistics>,
    /// The same for the ten largest sorted sets. Job frameworks keep retries and dead jobs in them.
    pub largest_sorted_sets: Vec<SortedSetStatistics>,
}

/// A sorted set of the keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SortedSetStatistics {
    /// From 0 to 15.
    pub database: u32,
    /// The name of the set.
    pub key: Bytes,
    /// The number of members.
    pub length: u64,
}

/// A list of the keyspace.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct ListStatistics {
    /// From 0 to 15.
    pub database: u32,
    /// The name of the list.
    pub key: Bytes,
    /// The number of elements.
    pub length: u64,
    /// The time since the push of the oldest element.
    pub age_seconds: f64,
}

pub(super) fn convert(figures: v1::KeyspaceStatistics) -> KeyspaceStatistics {
    let list = |it: v1::ListStatistics| ListStatistics {
        database: it.database,
        key: it.key,
        length: it.length,
        age_seconds: it.age_seconds,
    };
    let set = |it: v1::SortedSetStatistics| SortedSetStatistics {
        database: it.database,
        key: it.key,
        length: it.length,
    };
    KeyspaceStatistics {
        largest_sorted_sets: figures.largest_sorted_sets.into_iter().map(set).collect(),
        used_bytes: figures.used_bytes,
        max_bytes: figures.max_bytes,
        keys: figures.keys,
        blocked_clients: figures.blocked_clients,
        refused_writes: figures.refused_writes,
        longest_lists: figures.longest_lists.into_iter().map(list).collect(),
    }
}

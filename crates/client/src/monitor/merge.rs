//! Combines the responses of several nodes into the figures of a cluster.

use quipu_proto::v1::{NodeStatistics, QueueConsumer, ReadHistoryResponse};

use super::{History, Series, Statistics, Throughput, groups};

pub(super) fn statistics(nodes: Vec<NodeStatistics>, missing_nodes: Vec<u64>) -> Statistics {
    let mut all = Statistics {
        missing_nodes,
        ..Statistics::default()
    };
    for node in nodes {
        all.nodes
            .extend(node.usage.map(|usage| (node.node_id, usage)));
        all.topics.extend(node.topics);
        all.groups.extend(node.groups);
        all.clients.extend(node.clients);
    }
    all.nodes.sort_by_key(|(id, _)| *id);
    combine(
        &mut all.topics,
        |topic| (&topic.topic, "", false),
        |sum, part| {
            add(&mut sum.throughput, part.throughput);
            sum.size_bytes += part.size_bytes;
            sum.records += part.records;
            sum.partitions.append(&mut part.partitions);
        },
    );
    combine(
        &mut all.groups,
        |group| (&group.group, &group.topic, group.queue),
        groups::add,
    );
    combine(
        &mut all.clients,
        |client| (&client.client_id, &client.user, false),
        |sum, part| add(&mut sum.throughput, part.throughput),
    );
    for topic in &mut all.topics {
        topic.partitions.sort_by_key(|found| found.partition);
    }
    all
}

pub(super) fn consumers(mut all: Vec<QueueConsumer>) -> Vec<QueueConsumer> {
    let key = |it: &QueueConsumer| [&it.client_id, &it.user, &it.address].map(String::clone);
    all.sort_by_cached_key(key);
    all.dedup_by(|part, sum| {
        let is_same = key(part) == key(sum);
        if is_same {
            sum.messages_per_second += part.messages_per_second;
        }
        is_same
    });
    all
}

/// Sorts the entries by their key, and adds each entry to the first one with the same key.
fn combine<T>(
    entries: &mut Vec<T>,
    key: fn(&T) -> (&str, &str, bool),
    add: impl Fn(&mut T, &mut T),
) {
    entries.sort_by(|a, b| key(a).cmp(&key(b)));
    entries.dedup_by(|part, sum| {
        let is_same = key(part) == key(sum);
        if is_same {
            add(sum, part);
        }
        is_same
    });
}

fn add(sum: &mut Option<Throughput>, part: Option<Throughput>) {
    let (sum, part) = (sum.get_or_insert_default(), part.unwrap_or_default());
    sum.records_in += part.records_in;
    sum.bytes_in += part.bytes_in;
    sum.bytes_out += part.bytes_out;
}

/// The nodes sample at slightly different times. The result has the times of the node that is
/// furthest behind, so that its last sum includes all nodes.
pub(super) fn history(
    series: impl Iterator<Item = Series>,
    nodes: &[ReadHistoryResponse],
) -> History {
    let Some(base) = nodes.iter().min_by_key(|node| node.start_ms) else {
        return History::default();
    };
    let column = |(index, series): (usize, Series)| {
        let length = base.columns.get(index).map_or(0, |it| it.values.len());
        let mut values = vec![f32::NAN; length];
        for node in nodes {
            let shift = node.start_ms.abs_diff(base.start_ms) / u64::from(base.interval_ms.max(1));
            let sums = values.iter_mut().skip(shift as usize);
            let parts = node.columns.get(index).map_or(&[][..], |it| &it.values);
            for (sum, part) in sums.zip(parts).filter(|(_, part)| !part.is_nan()) {
                *sum = match series {
                    Series::LagSeconds | Series::ProduceP99Seconds | Series::SyncP99Seconds => {
                        sum.max(*part)
                    }
                    Series::DiskFreeBytes => sum.min(*part),
                    _ if sum.is_nan() => *part,
                    _ => *sum + part,
                };
            }
        }
        values
    };
    History {
        start_ms: base.start_ms,
        interval_ms: base.interval_ms,
        columns: series.enumerate().map(column).collect(),
        incomplete: nodes.iter().any(|node| node.incomplete),
    }
}

#[cfg(test)]
mod tests {
    use quipu_proto::v1::{GroupStatistics, HistoryColumn};

    use super::*;

    #[test]
    fn lag_is_summed_and_its_age_is_the_maximum() {
        let node = |lag, lag_seconds| NodeStatistics {
            groups: vec![GroupStatistics {
                lag,
                lag_seconds,
                ..GroupStatistics::default()
            }],
            ..NodeStatistics::default()
        };
        let merged = statistics(vec![node(2, 9.0), node(3, 4.0)], Vec::new());
        assert_eq!(merged.groups, node(5, 9.0).groups);
    }

    #[test]
    fn histories_of_nodes_line_up_by_time() {
        let node = |start_ms, values: [f32; 3]| ReadHistoryResponse {
            start_ms,
            interval_ms: 10,
            columns: vec![
                HistoryColumn {
                    values: values.into()
                };
                2
            ],
            incomplete: false,
        };
        let nodes = [node(110, [f32::NAN, 20., 30.]), node(100, [1., 2., 3.])];
        let merged = history([Series::BytesIn, Series::LagSeconds].into_iter(), &nodes);
        assert_eq!(merged.start_ms, 100);
        assert_eq!(merged.columns, [[1., 2., 23.], [1., 2., 20.]]);
    }
}

use std::ops::Range;

use super::*;
use crate::statistics::report::{NodeUsage, TopicStatistics};

/// A slot at the start of a value of the day.
const START: u64 = 180_000_000;

fn time(slot: u64) -> TimestampMs {
    TimestampMs::new(((START + slot) * SAMPLE_INTERVAL_MS).cast_signed())
}

/// Returns a report in which all series of the node and of some topics have the same value.
fn report(topics: Range<usize>, value: u64) -> NodeStatistics {
    let throughput = Throughput {
        records_in: value as f64,
        bytes_in: value as f64,
        bytes_out: value as f64,
    };
    let topic = |number| TopicStatistics {
        topic: TopicName::new(&format!("topic-{number:06}")).unwrap(),
        throughput,
        size_bytes: value,
        records: value,
        partitions: Vec::new(),
    };
    NodeStatistics {
        usage: Some(NodeUsage {
            throughput,
            ..NodeUsage::default()
        }),
        topics: topics.map(topic).collect(),
        ..NodeStatistics::default()
    }
}

/// Returns the last three values of a topic or the node, with -1 for NaN, and whether values were
/// dropped.
fn tail(history: &History, topic: Option<&str>, range: HistoryRange) -> (Vec<f32>, bool) {
    let query = HistoryQuery {
        series: &[Series::RecordsIn],
        range,
        selection: Selection { topic, group: None },
        kind: None,
    };
    let read = history.read(query, |_, _| true);
    let column = &read.columns[0];
    let last = read.start.get() + (column.len() as i64 - 1) * i64::from(read.interval_ms);
    let newest = (history.newest * SAMPLE_INTERVAL_MS).cast_signed();
    assert_eq!(last, newest - newest % i64::from(read.interval_ms));
    let values = column[column.len() - 3..].iter().map(|it| it.max(-1.0));
    (values.collect(), read.is_incomplete)
}

fn rings(history: &History) -> usize {
    MAX_RING_BYTES / size_of::<Rings>() - history.spare_rings
}

#[test]
fn the_hour_has_each_value_and_the_day_has_means() {
    let mut history = History::new(time(0));
    for slot in 30..90 {
        history.record(time(slot), &report(0..1, slot));
    }
    let topic = Some("topic-000000");
    assert_eq!(tail(&history, topic, HistoryRange::Hour).0, [87., 88., 89.]);
    assert_eq!(
        tail(&history, topic, HistoryRange::Day).0,
        [-1., 44.5, 74.5]
    );
    // After a pause, the rings must not show the values of their previous round.
    history.record(time(89 + DAY_SLOTS), &report(0..1, 7));
    assert_eq!(tail(&history, None, HistoryRange::Hour).0, [-1., -1., 7.]);
    assert_eq!(tail(&history, None, HistoryRange::Day).0, [-1., -1., 7.]);
    // The clock is set back.
    history.record(time(5), &report(0..1, 8));
    assert_eq!(tail(&history, topic, HistoryRange::Hour).0, [-1., -1., 8.]);
}

#[test]
fn unchanged_series_need_no_rings_and_deleted_topics_disappear() {
    let (mut history, topic) = (History::new(time(0)), Some("topic-000000"));
    history.record(time(1), &report(0..1, 5));
    history.record(time(2), &report(0..1, 5));
    assert_eq!(rings(&history), History::NODE_RINGS);
    assert_eq!(tail(&history, topic, HistoryRange::Hour).0, [-1., 5., 5.]);
    history.record(time(3), &report(0..0, 5));
    assert_eq!(tail(&history, topic, HistoryRange::Hour).0, [5., 5., -1.]);
    history.record(time(3 + DAY_SLOTS), &report(0..0, 5));
    assert_eq!(history.subjects.len(), 1);
    assert_eq!(rings(&history), History::NODE_RINGS);
}

#[test]
fn history_stays_within_16_mib() {
    let mut history = History::new(time(0));
    for slot in 1..=5 {
        history.record(time(slot), &report(0..20_000, slot));
    }
    let tracks = history.subjects.values().flatten();
    let bytes = tracks.filter(|track| track.has_rings()).count() * size_of::<Rings>()
        + history.subjects.keys().map(Subject::bytes).sum::<usize>();
    assert!((15 << 20..=16 << 20).contains(&bytes), "{bytes}");
    for (topic, expected) in [
        (None, (vec![3., 4., 5.], false)),
        (Some("topic-000999"), (vec![3., 4., 5.], false)),
        (Some("topic-002000"), (vec![3., 4., 5.], true)),
        (Some("topic-019999"), (vec![-1., -1., -1.], true)),
    ] {
        assert_eq!(tail(&history, topic, HistoryRange::Hour), expected);
    }
}

#[test]
fn quiet_topics_make_room_for_active_ones() {
    let mut history = History::new(time(0));
    for slot in 1..=5 {
        history.record(time(slot), &report(0..1200, slot));
    }
    for slot in HOUR_VALUES + 5..HOUR_VALUES + 12 {
        let mut quiet = report(0..1199, 5);
        quiet.topics.extend(report(1199..1200, slot).topics);
        history.record(time(slot), &quiet);
    }
    let (values, _) = tail(&history, Some("topic-001199"), HistoryRange::Hour);
    assert_eq!(values, [369., 370., 371.]);
    assert_eq!(rings(&history), History::NODE_RINGS + 4);
}

#[test]
fn one_burst_needs_no_rings_and_survives_their_allocation() {
    let (mut history, topic) = (History::new(time(0)), Some("topic-000000"));
    for (slot, value) in (28..).zip([0, 6, 3, 0]) {
        history.record(time(slot), &report(0..1, value));
    }
    assert_eq!(rings(&history), History::NODE_RINGS);
    assert_eq!(tail(&history, topic, HistoryRange::Hour).0, [6., 3., 0.]);
    assert_eq!(tail(&history, topic, HistoryRange::Day).0, [-1., 3., 1.5]);
    history.record(time(32), &report(0..1, 9));
    assert_eq!(rings(&history), History::NODE_RINGS + 4);
    assert_eq!(tail(&history, topic, HistoryRange::Hour).0, [3., 0., 9.]);
    assert_eq!(tail(&history, topic, HistoryRange::Day).0, [-1., 3., 4.]);
}

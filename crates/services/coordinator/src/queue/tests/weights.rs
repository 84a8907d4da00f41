//! The stored sizes of waiting messages.

use super::harness::{Harness, group, member, range};
use crate::queue::{GroupSettings, QueueNotification, Weight, Weights};

#[test]
fn weights_outlast_restarts_and_snapshots_that_cut_through_them() {
    let mut harness = Harness::adjusted(GroupSettings::default(), |it| {
        it.snapshots.min_changed_bytes = 100;
        it.snapshots.max_chunk_runs = 3;
    });
    harness.create(&group(), 0);
    for round in 0..100 {
        // The locks of different members end the chunks of a snapshot.
        harness.acquire(&member(&format!("member-{round}")), 3);
        let entry = |number: u64| {
            let weight = Weight {
                fingerprint: u64::MAX - number,
                bytes: number.max(round / 7),
            };
            (range(10 * number, 10 * number + 8), weight)
        };
        let weights: Weights = (round / 10..round / 2).map(entry).collect();
        let set = harness.event(|queues, now, fx| queues.set_weights(now, &group(), &weights, fx));
        set.unwrap();
        if round % 20 == 19 {
            harness.restart();
        }
        assert_eq!(harness.queues.weights(&group()).unwrap(), weights);
    }
    let is_snapshot = |it: &QueueNotification| matches!(it, QueueNotification::Superseded(_));
    assert!(harness.notifications.iter().any(is_snapshot));
}

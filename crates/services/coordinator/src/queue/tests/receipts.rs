//! Receipts that have outlived their lock.

use std::time::Duration;

use quipu_model::{Offset, PartitionId};

use super::harness::{Harness, group, member};
use crate::{
    StateMachine,
    queue::{GroupSettings, Receipt, SettleAction, Settlement, Stamp},
};

#[test]
fn only_the_last_holder_accepts_a_record_late() {
    for stamp in [None, Stamp::new(1)] {
        let mut harness = Harness::with_group(GroupSettings::default());
        assert_eq!(harness.acquire(&member("holder"), 1), [(0, 1, 1)]);
        harness.advance(Duration::from_secs(31));
        harness.restart();
        let accept = [Settlement {
            receipt: Receipt {
                partition: PartitionId::default(),
                offset: Offset::ZERO,
                delivery: 1,
                stamp,
            },
            action: SettleAction::Accept,
        }];
        for (name, waiting) in [("other", 1), ("holder", 0)] {
            let results =
                harness.event(|it, now, fx| it.settle(now, &group(), &member(name), &accept, fx));
            assert_eq!(results.unwrap()[0].is_ok(), waiting == 0);
            assert_eq!(harness.view().waiting, waiting);
        }
    }
}

#[test]
fn a_pause_of_the_node_does_not_count_for_a_lock() {
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&member("holder"), 1);
    harness.queues.on_pause(Duration::from_secs(100));
    for (seconds, locked) in [(129, 1), (1, 0)] {
        harness.advance(Duration::from_secs(seconds));
        assert_eq!(harness.view().locked, locked);
    }
}

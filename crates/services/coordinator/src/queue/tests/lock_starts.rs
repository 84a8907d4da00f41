//! The length of a lock whose state is loaded again.

use std::{sync::Arc, time::Duration};

use super::harness::{Harness, member};
use crate::{
    Now, StateMachine, StoredRecord,
    queue::{Effects, GroupSettings, QueueCoordinator, QueueLimits, QueueRecord},
};

/// Returns the seconds for which a lock of 30 s lasts, if its state is loaded after 20 s.
fn lifetime(has_timed_locks: bool, confirmed: bool) -> usize {
    let mut harness = Harness::with_group(GroupSettings {
        has_timed_locks,
        ..GroupSettings::default()
    });
    harness.acquire(&member("a"), 1);
    let written_at = harness.now().wall;
    harness.advance(Duration::from_secs(20));

    let settings = Arc::clone(&harness.queues.settings);
    let mut loaded = QueueCoordinator::new(QueueLimits::default(), settings);
    for (key, value) in &harness.log {
        let record = QueueRecord::decode(Some(key), value.as_deref()).unwrap();
        loaded.replay_from(written_at, record.unwrap());
    }
    let now = Now {
        confirmed,
        ..harness.now()
    };
    loaded.on_loaded(now, Arc::default(), &mut Effects::default());
    harness.queues = loaded;
    let mut seconds = 20;
    while harness.view().locked > 0 {
        harness.advance(Duration::from_secs(1));
        seconds += 1;
    }
    seconds
}

#[test]
fn a_timed_lock_keeps_its_end_if_the_clock_is_confirmed() {
    assert_eq!(lifetime(true, true), 30);
    assert_eq!(lifetime(true, false), 50);
    assert_eq!(lifetime(false, true), 50);
}

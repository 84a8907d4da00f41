//! The progress of a recovery, for other threads.

use std::fmt;

use parking_lot::Mutex;

#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Stage {
    #[default]
    Opening,
    Loading,
    Verifying,
    Replaying,
    Checking,
}

/// What a recovery is doing. `Display` writes it as a clause.
#[derive(Debug, Default)]
pub struct RecoveryProgress(Mutex<State>);

#[derive(Clone, Copy, Debug, Default)]
struct State {
    stage: Stage,
    done: u64,
    total: u64,
}

impl RecoveryProgress {
    pub(super) fn begin(&self, stage: Stage, total: u64) {
        let done = 0;
        *self.0.lock() = State { stage, done, total };
    }

    pub(super) fn advance(&self) {
        self.0.lock().done += 1;
    }
}

impl fmt::Display for RecoveryProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let State { stage, done, total } = *self.0.lock();
        match stage {
            Stage::Opening => f.write_str("it opens its data directory"),
            Stage::Loading => write!(f, "it has loaded {done} of {total} partitions"),
            Stage::Verifying => write!(f, "it has verified {done} records of its write-ahead log"),
            Stage::Replaying => write!(
                f,
                "it has replayed {done} of {total} records of its write-ahead log"
            ),
            Stage::Checking => write!(f, "it has checked {done} of {total} partitions"),
        }
    }
}

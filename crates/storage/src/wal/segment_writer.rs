//! The worker that writes tails to their segments, beside the flushes of the log.

use std::sync::Arc;

use super::shared::Shared;
use crate::io::{Schedule, Worker};

pub(super) struct SegmentWriter(pub(super) Arc<Shared>);

impl Worker for SegmentWriter {
    fn step(&mut self, _timed_out: bool) -> Schedule {
        let shared = &*self.0;
        if shared.state.lock().has_stopped() {
            return Schedule::Never;
        }
        if let Err(error) = shared.tails.write_due() {
            shared.fail_with(error);
            return Schedule::Never;
        }
        shared
            .tails
            .release_old()
            .map_or(Schedule::WhenWoken, Schedule::After)
    }
}

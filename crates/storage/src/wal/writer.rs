//! The worker that writes the log. It writes all waiting records with one call and one sync.

use std::{
    collections::VecDeque,
    io,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{
    DIRECTORY, Lsn, WalRecord,
    active_file::ActiveFile,
    bandwidth::Bandwidth,
    format::FRAME_HEADER_LEN,
    long_catch_up::LongCatchUp,
    referenced::{self, Thresholds},
    shared::{LiveFile, QueuedRecord, Shared, State, stopped_failure},
    slow_syncs::SlowSyncs,
};
use crate::{
    error::StorageFailure,
    io::{Schedule, Worker},
};

/// The maximum size of a group commit in bytes. It limits how long the first record waits for the
/// others.
const MAX_GROUP_BYTES: u64 = 8 << 20;
/// The time without new records after which a mark is written.
const IDLE_MARK_DELAY: Duration = Duration::from_millis(20);

enum Step {
    Write(Vec<QueuedRecord>),
    Refuse(Vec<QueuedRecord>, StorageFailure),
    Mark(Lsn),
    Roll(Lsn),
    Schedule(Schedule),
    Stop,
}

pub(super) struct Writer {
    shared: Arc<Shared>,
    /// `None` until the first record of a new log.
    active: Option<ActiveFile>,
    /// Whether a mark was written after the last group.
    marked: bool,
    /// The duration of a fast write with its sync. A group waits for half of it: see
    /// [`State::await_reserved`].
    sync_time: Duration,
    /// Whether the next group has waited for reserved records.
    has_waited: bool,
    bandwidth: Bandwidth,
    catch_up: LongCatchUp,
    slow_syncs: SlowSyncs,
    /// See [`SlowSyncs::pause`].
    paused_until: Option<Duration>,
}

impl Writer {
    /// Creates a writer that continues in `active`, the last file of a recovered log. `marked` is
    /// true if the log itself shows that all of its records are durable.
    pub(super) fn new(shared: Arc<Shared>, active: Option<ActiveFile>, marked: bool) -> Self {
        Self {
            shared,
            active,
            marked,
            sync_time: Duration::ZERO,
            has_waited: false,
            bandwidth: Bandwidth::new(),
            catch_up: LongCatchUp::default(),
            slow_syncs: SlowSyncs::default(),
            paused_until: None,
        }
    }

    fn next_step(&mut self, timed_out: bool) -> Step {
        let mut state = self.shared.state.lock();
        state.awaited_bytes = None;
        if state.abandoned {
            return Step::Stop;
        }
        if let Some(failure) = state.failure.clone() {
            if !state.queue.is_empty() {
                state.queued_bytes = 0;
                return Step::Refuse(state.queue.drain(..).collect(), failure);
            }
            return if state.closing {
                Step::Stop
            } else {
                Step::Schedule(Schedule::WhenWoken)
            };
        }
        if !state.queue.is_empty() {
            self.has_waited = !self.has_waited && state.await_reserved();
            return match self.has_waited {
                true => Step::Schedule(Schedule::After(self.sync_time / 2)),
                false => self.take_group(&mut state),
            };
        }
        // If the file has no space for a mark, none is written. The next file's header has the same
        // effect.
        match (self.marked || !self.has_room_for_mark(), state.closing) {
            (true, true) => Step::Stop,
            (true, false) => Step::Schedule(Schedule::WhenWoken),
            (false, false) if !timed_out => Step::Schedule(Schedule::After(IDLE_MARK_DELAY)),
            (false, _) => {
                let lsn = state.next;
                state.next = lsn.next();
                Step::Mark(lsn)
            }
        }
    }

    fn has_room_for_mark(&self) -> bool {
        let active = self.active.as_ref();
        active.is_some_and(|active| active.position + FRAME_HEADER_LEN as u64 <= active.file.len)
    }

    /// Takes records from the front of the queue, as many as fit into the group and the file.
    fn take_group(&self, state: &mut State) -> Step {
        let thresholds = match self.bandwidth.is_scarce() {
            true => Thresholds::lowest(&self.shared.config),
            false if self.catch_up.is_running() => Thresholds::beside_catch_up(&self.shared.config),
            false => Thresholds::normal(&self.shared.config),
        };
        let most = group_len(&state.queue);
        // References need two syncs in a row.
        if self.slow_syncs.pause().is_none() {
            state.queued_bytes -= referenced::choose(&mut state.queue, most, thresholds);
        }
        let (mut bytes, mut with_referenced, mut count) = (0, 0, 0);
        // A record that is larger than a file gets its own file, which grows.
        let room = self.active.as_ref().map_or(0, ActiveFile::room);
        let fresh = self
            .active
            .as_ref()
            .is_some_and(|active| active.position == 0);
        let leaves = state.stale.must_leave_active && !state.preallocated.is_empty();
        let usable = if leaves { 0 } else { room };
        for item in state.queue.range(..most) {
            let more = item.frame_len();
            let fits = bytes + more <= usable || (fresh && bytes == 0);
            if !fits {
                break;
            }
            bytes += more;
            with_referenced += item.flushed_bytes();
            count += 1;
        }
        if count == 0 {
            return Step::Roll(state.queue[0].lsn);
        }
        state.queued_bytes -= bytes;
        state.active_room = room.saturating_sub(bytes);
        // Add the bytes to the backlog before they are written, so that the total of live bytes
        // never drops in between.
        if bytes > 0 {
            let last = state.queue[count - 1].lsn;
            state.backlog.add(last, with_referenced);
        }
        Step::Write(state.queue.drain(..count).collect())
    }

    fn commit(&mut self, items: Vec<QueuedRecord>) {
        let started = self.shared.clock.monotonic();
        let records: Vec<(Lsn, &WalRecord)> = items
            .iter()
            .filter_map(|item| Some((item.lsn, item.record.as_ref()?)))
            .collect();
        let Some(&(last, _)) = records.last() else {
            return complete(items, &Ok(()));
        };
        let references = || items.iter().filter_map(QueuedRecord::chosen_reference);
        self.shared.tails.is_flushing.store(true, Ordering::Relaxed);
        let written = self.write_tails(&records).and_then(|()| {
            referenced::sync(&self.shared, records.iter().map(|(_, record)| *record))?;
            let began = self.shared.clock.monotonic();
            let bytes = self.write(&records)?;
            self.sync(last)?;
            let took = self.shared.clock.monotonic().saturating_sub(began);
            // One slow sync must not make the following groups wait.
            self.sync_time = took.min(self.sync_time + took / 64);
            self.slow_syncs.record(took, bytes);
            self.paused_until = self.slow_syncs.pause().map(|pause| began + took + pause);
            Ok(bytes)
        });
        self.shared
            .tails
            .is_flushing
            .store(false, Ordering::Relaxed);
        let referenced_bytes: u64 = references().map(|it| it.bytes).sum();
        if let Ok(bytes) = written {
            let metrics = &self.shared.metrics;
            let took = self.shared.clock.monotonic().saturating_sub(started);
            metrics.group_records.observe(records.len() as f64);
            metrics.group_bytes.observe(bytes as f64);
            metrics.flush_seconds.observe(took);
            self.shared.disk.record_flush(took);
            metrics.bytes.inc_by(bytes);
            metrics.referenced_bytes.inc_by(referenced_bytes);
            let has_worked = self.shared.has_catch_up.swap(false, Ordering::Relaxed);
            self.catch_up.record(started, has_worked);
            let was_scarce = self.bandwidth.is_scarce();
            self.bandwidth
                .record(started, took, bytes + referenced_bytes);
            let is_scarce = self.bandwidth.is_scarce();
            metrics
                .bandwidth_limited
                .inc_by(i64::from(is_scarce) - i64::from(was_scarce));
            self.marked = false;
        }
        complete(items, &written.clone().map(drop));
        if let Ok(bytes) = written {
            // This follows the completions, so the disk works while producers send more.
            self.shared
                .tails
                .after_flush(bytes + referenced_bytes, started);
        }
    }

    /// Writes the batches that cannot wait for the worker of the segments.
    fn write_tails(&self, records: &[(Lsn, &WalRecord)]) -> Result<(), StorageFailure> {
        let tails = &self.shared.tails;
        let urgent = records.iter().filter_map(|(_, record)| record.tail.clone());
        let written = match tails.are_full() {
            true => tails.sweep(),
            false => tails.write_each(urgent.map(|tail| (tail, u64::MAX)).collect()),
        };
        written.map_err(|error| self.shared.fail_with(error))
    }

    /// Waits for the next record.
    fn rest(&mut self) -> Schedule {
        if let Some(active) = &mut self.active {
            active.shrink();
        }
        self.shared.tails.after_last_flush();
        Schedule::WhenWoken
    }

    fn mark(&mut self, lsn: Lsn) {
        // A failure stops the log, and no caller waits for a mark.
        if self.write(&[(lsn, &WalRecord::mark())]).is_ok() {
            self.marked = true;
            let mut state = self.shared.state.lock();
            state.backlog.add(lsn, FRAME_HEADER_LEN as u64);
            state.active_room = self.active.as_ref().map_or(0, ActiveFile::room);
        }
    }

    /// Switches to the next file. If none is ready, waits until the preallocator wakes the writer.
    fn roll(&mut self, first: Lsn) -> Schedule {
        // The header of the new file confirms that all earlier records are durable. This must also
        // be true for a mark that was not synced.
        let flushed = self.shared.state.lock().flushed;
        if flushed < first.previous() && self.sync(first.previous()).is_err() {
            return Schedule::Now;
        }
        let mut state = self.shared.state.lock();
        let filling = state.filling;
        let Some(file) = state
            .preallocated
            .pop_front_if(|file| Some(file.sequence) != filling)
        else {
            state.writer_needs_file = true;
            let full = state.disk_full.clone().filter(|_| state.closing);
            drop(state);
            if let Some(detail) = full {
                let error = io::Error::new(io::ErrorKind::StorageFull, detail);
                self.shared.fail("prepare", Path::new(DIRECTORY), error);
                return Schedule::Now;
            }
            self.shared.wake_preallocator();
            return Schedule::WhenWoken;
        };
        state.writer_needs_file = false;
        state.stale.must_leave_active = false;
        let previous = self.active.take();
        let active = self.active.insert(ActiveFile::new(file.clone(), previous));
        state.active_room = active.room();
        state.live.push_back(LiveFile { file, first });
        drop(state);
        self.shared.wake_preallocator();
        Schedule::Now
    }

    fn write(&mut self, records: &[(Lsn, &WalRecord)]) -> Result<u64, StorageFailure> {
        let Some(active) = &mut self.active else {
            return Ok(0);
        };
        let durable_to = self.shared.state.lock().flushed;
        let written = active.write(&*self.shared.disk, durable_to, records);
        written.map_err(|error| self.shared.fail("write", &active.file.path, error))
    }

    fn sync(&self, last: Lsn) -> Result<(), StorageFailure> {
        if let Some(ActiveFile { file, .. }) = &self.active {
            file.file
                .sync()
                .map_err(|error| self.shared.fail("sync", &file.path, error))?;
            let mut state = self.shared.state.lock();
            let (flushed, next) = (state.flushed, state.next);
            assert!(
                flushed <= last && last < next,
                "record {last} is flushed after {flushed}, and the next one is {next}"
            );
            state.flushed = last;
        }
        Ok(())
    }

    fn stop(&mut self) {
        let mut state = self.shared.state.lock();
        let abandoned = state.abandoned;
        let has_unsynced_mark = state.flushed < state.next.previous();
        let last = state.next.previous();
        let failed = state.failure.is_some();
        state.writer_ended = true;
        let queue: Vec<QueuedRecord> = state.queue.drain(..).collect();
        state.queued_bytes = 0;
        drop(state);
        complete(queue, &Err(stopped_failure()));
        if !abandoned && !failed && has_unsynced_mark {
            // Sync the last mark. `close` reports a failure.
            let _latched = self.sync(last);
        }
        self.shared.wake_all();
    }
}

impl Worker for Writer {
    fn step(&mut self, timed_out: bool) -> Schedule {
        if let Some(until) = self.paused_until {
            let rest = until.saturating_sub(self.shared.clock.monotonic());
            if !timed_out && !rest.is_zero() {
                return Schedule::After(rest);
            }
            self.paused_until = None;
        }
        match self.next_step(timed_out) {
            Step::Write(items) => self.commit(items),
            Step::Refuse(items, failure) => complete(items, &Err(failure)),
            Step::Mark(lsn) => self.mark(lsn),
            Step::Roll(first) => return self.roll(first),
            Step::Schedule(Schedule::WhenWoken) => return self.rest(),
            Step::Schedule(schedule) => return schedule,
            Step::Stop => {
                self.stop();
                return Schedule::Never;
            }
        }
        Schedule::Now
    }
}

/// Returns the number of queued records that one flush may take.
fn group_len(queue: &VecDeque<QueuedRecord>) -> usize {
    let mut bytes = 0;
    let fits = |item: &&QueuedRecord| {
        let is_first = bytes == 0;
        bytes += item.flushed_bytes();
        is_first || bytes <= MAX_GROUP_BYTES
    };
    queue.iter().take_while(fits).count()
}

fn complete(items: Vec<QueuedRecord>, result: &Result<(), StorageFailure>) {
    for item in items {
        if let Some(done) = item.done {
            done(result.clone());
        }
    }
}

//! Derives the times of a node from the delays that it measures.
//!
//! Each timeout of the replicas and the links is the time of a healthy machine, plus what this
//! module adds for a slow one. No estimate decides what is safe: it only decides how long to wait.

mod peak;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use quipu_model::NodeId;
use tokio::time::{Instant, sleep_until};

use self::peak::Peak;
use crate::{
    protocol::members::Members,
    runtime::{Stretch, watch},
};

/// The interval at which a node measures its own delays.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The times of Raft suit delays up to this one, and grow in steps of it.
const HEALTHY_DELAY: Duration = Duration::from_millis(250);
/// An answer may take this many times the longest recent delay.
const MARGIN: u32 = 4;
/// A longer delay counts as this one. It is a pause or a hang, for which nothing should wait.
const MAX_DELAY: Duration = HEALTHY_DELAY.saturating_mul(Stretch::MAX_FACTOR);
/// A longer stall of one node earns it no more patience while a majority without it is quick.
const MAX_OWN_STALL: Duration = HEALTHY_DELAY.saturating_mul(2);
/// The same without a quick majority. The node cannot be replaced then, but a node whose peers all
/// fall silent must still notice that it is cut off.
const MAX_SHARED_STALL: Duration = Duration::from_secs(2);
/// A delay that this many pings in a row have had is that of the link, and no stall.
const LASTING_PINGS: usize = 4;
/// A disk hangs if one flush takes this long.
const HANGING_FLUSH: Duration = Duration::from_secs(5);
/// A disk is stuck if one flush takes this long. The metadata of its node can be as old by then.
const STUCK_FLUSH: Duration = Duration::from_secs(30);
/// A link that has only broken, or leads to a node that has just started, opens within this time.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A node is reported as slow after this time. A single stall needs no operator.
const LASTING_SLOWNESS: Duration = Duration::from_secs(30);

/// The longest recent delays of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delays {
    /// The time that a flush waits for a disk.
    pub disk: Duration,
    /// The time by which timers fire late.
    pub processor: Duration,
    /// The longest round trip to a connected node, with that node.
    pub link: Option<(Duration, NodeId)>,
}

impl Delays {
    /// From this delay on, a node is reported, and its disk is avoided for leaders.
    pub const SLOW: Duration = Duration::from_secs(1);

    fn longest(&self) -> Duration {
        let link = self.link.map_or(Duration::ZERO, |it| it.0);
        self.disk.max(self.processor).max(link)
    }
}

/// What another node says about itself in the answer to a ping.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerReport {
    /// See [`Delays::disk`].
    pub disk: Duration,
    /// Whether it lacks its own links to this node.
    pub cannot_reach_back: bool,
}

fn factor(delay: Duration) -> u32 {
    let steps = delay.min(MAX_DELAY).as_millis();
    let steps = steps.div_ceil(HEALTHY_DELAY.as_millis());
    u32::try_from(steps).unwrap_or(u32::MAX).max(1)
}

#[derive(Debug, Default)]
struct Peer {
    round_trip: Peak,
    /// The last [`LASTING_PINGS`] round trips.
    recent: VecDeque<Duration>,
    report: PeerReport,
    /// The first of its reports in a row that it cannot reach this node.
    one_way_since: Option<Instant>,
}

impl Peer {
    /// Returns the round trip, in which a stall counts as `max_stall` at most.
    fn steady_round_trip(&self, max_stall: Duration) -> Duration {
        let lasting = self.recent.iter().min().copied().unwrap_or_default();
        self.round_trip.get().min(lasting.max(max_stall))
    }
}

#[derive(Debug, Default)]
struct Measured {
    lateness: Peak,
    flush: Peak,
    slow_since: Option<Instant>,
    /// Only connected nodes. A silent node must not lengthen the wait for its replacement.
    peers: BTreeMap<NodeId, Peer>,
}

impl Measured {
    fn delays(&self) -> Delays {
        let peers = self.peers.iter();
        Delays {
            disk: self.flush.get(),
            processor: self.lateness.get(),
            link: peers.map(|(node, it)| (it.round_trip.get(), *node)).max(),
        }
    }

    fn round_trip(&self, node: NodeId) -> Duration {
        let measured = self.peers.get(&node).map(|it| it.round_trip.get());
        let late = self.lateness.get();
        late.max(measured.unwrap_or_default()).min(MAX_DELAY)
    }

    /// Returns whether this node and its quick peers are a majority of `size` nodes.
    fn has_quick_majority<'a>(&self, nodes: impl Iterator<Item = &'a NodeId>, size: usize) -> bool {
        let is_quick =
            |it: &&NodeId| self.peers.contains_key(it) && self.round_trip(**it) <= HEALTHY_DELAY;
        nodes.filter(is_quick).count() >= size / 2
    }

    /// Returns the round trip that decides when a silent node is given up. Each stall would
    /// otherwise allow a longer one.
    fn patience(&self, node: NodeId, has_quick_majority: bool) -> Duration {
        let late = self.lateness.get();
        let patience = match self.peers.get(&node) {
            Some(peer) if has_quick_majority => peer.steady_round_trip(MAX_OWN_STALL),
            Some(peer) => peer.steady_round_trip(MAX_SHARED_STALL).max(late),
            None => late,
        };
        patience.min(MAX_DELAY)
    }

    fn flush_of(&self, node: NodeId) -> Duration {
        let peer = self.peers.get(&node);
        peer.map_or(Duration::ZERO, |it| it.report.disk)
    }

    fn one_way_peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter_map(|(node, it)| {
            let time = it.one_way_since?.elapsed();
            (time >= RECONNECT_TIMEOUT + self.round_trip(*node) * MARGIN).then_some(*node)
        })
    }

    /// See [`Timing::handicap`]. `flush` is the time for which the current flush has waited.
    fn handicap(&self, flush: Duration) -> Option<&'static str> {
        let are_most = |others: usize| 2 * others > self.peers.len() + 1;
        let quick = self
            .peers
            .values()
            .filter(|it| it.report.disk < Delays::SLOW);
        if flush >= STUCK_FLUSH && are_most(quick.count()) {
            return Some("its disk hangs");
        }
        are_most(self.one_way_peers().count()).then_some("most nodes cannot connect to it")
    }

    /// Changes when the [`Stretch`] of a group can have changed.
    fn level(&self) -> u32 {
        let peers = self.peers.values();
        let delays = peers.flat_map(|it| {
            let steady = [MAX_OWN_STALL, MAX_SHARED_STALL].map(|max| it.steady_round_trip(max));
            [it.round_trip.get(), steady[0], steady[1], it.report.disk]
        });
        let delays = delays.chain([self.lateness.get(), self.flush.get()]);
        delays.map(|delay| factor(delay) - 1).sum()
    }
}

/// The measured delays of a node and of its links, and the times that follow from them.
#[derive(Debug, Default)]
pub struct Timing {
    measured: watch::Sender<Measured>,
    /// The start of the one flush that is being timed.
    timed_flush: Mutex<Option<Instant>>,
    /// The number of unfinished allocations, and the time since which none has finished.
    allocations: Mutex<(usize, Option<Instant>)>,
    handicap: tokio::sync::watch::Sender<Option<&'static str>>,
}

/// Times a flush until it is dropped.
#[derive(Debug)]
pub(crate) struct TimedFlush(Arc<Timing>);

impl Drop for TimedFlush {
    fn drop(&mut self) {
        *self.0.timed_flush.lock() = None;
    }
}

/// Counts an allocation of file space until it is dropped.
#[derive(Debug)]
pub(crate) struct TimedAllocation(Arc<Timing>);

impl Drop for TimedAllocation {
    fn drop(&mut self) {
        let (count, since) = &mut *self.0.allocations.lock();
        *count -= 1;
        *since = (*count > 0).then(Instant::now);
    }
}

/// Waits until the times of groups can have changed.
#[derive(Debug)]
pub(crate) struct TimingChanges(watch::Receiver<Measured>);

impl TimingChanges {
    pub(crate) async fn next(&mut self) {
        // The supervisor that waits here keeps the sender alive.
        drop(self.0.changed().await);
    }
}

impl Timing {
    /// Records the answer to a ping.
    pub fn record_ping(&self, node: NodeId, round_trip: Duration, report: PeerReport) {
        self.update(|measured| {
            let peer = measured.peers.entry(node).or_default();
            peer.round_trip.record(round_trip);
            peer.recent.truncate(LASTING_PINGS - 1);
            peer.recent.push_front(round_trip);
            peer.report = report;
            let since = peer.one_way_since.unwrap_or_else(Instant::now);
            peer.one_way_since = report.cannot_reach_back.then_some(since);
        });
    }

    /// Returns the longest recent delays.
    pub fn delays(&self) -> Delays {
        self.measured.borrow().delays()
    }

    /// Returns the delays if this node has been slow for a while.
    pub fn lasting_delays(&self) -> Option<Delays> {
        let measured = self.measured.borrow();
        (measured.slow_since?.elapsed() >= LASTING_SLOWNESS).then(|| measured.delays())
    }

    /// Returns how long to wait for an answer that takes at most `healthy` on healthy machines, and
    /// needs no disk.
    pub fn for_answer(&self, node: NodeId, healthy: Duration) -> Duration {
        healthy + self.round_trip(node) * MARGIN
    }

    /// Returns how long a node may be silent before it counts as lost, if that is `healthy` on
    /// healthy machines.
    pub fn for_silence(&self, node: NodeId, healthy: Duration) -> Duration {
        let measured = self.measured.borrow();
        let is_quick = measured.has_quick_majority(measured.peers.keys(), measured.peers.len() + 1);
        healthy + measured.patience(node, is_quick) * MARGIN
    }

    /// Returns how long a request waits for an election that takes at most `healthy` on healthy
    /// machines. Its client has a time limit too.
    pub fn for_election(&self, healthy: Duration) -> Duration {
        healthy + self.delays().longest().min(healthy) * MARGIN
    }

    /// Returns whether a flush of this node has waited for so long that it should not lead.
    pub fn is_disk_hanging(&self) -> bool {
        self.delays().disk >= HANGING_FLUSH
    }

    /// Shows why this node cannot follow the cluster although it reaches nodes that can.
    pub fn handicap(&self) -> tokio::sync::watch::Receiver<Option<&'static str>> {
        self.handicap.subscribe()
    }

    /// Returns the connected nodes that have been unable to connect to this one for a while.
    pub fn one_way_peers(&self) -> Vec<NodeId> {
        let measured = self.measured.borrow();
        measured.one_way_peers().collect()
    }

    /// Returns those one-way peers that are at fault themselves, because most nodes do connect.
    pub fn mute_peers(&self) -> Vec<NodeId> {
        let measured = self.measured.borrow();
        let connecting = measured
            .peers
            .values()
            .filter(|it| it.one_way_since.is_none());
        let is_reached = 2 * connecting.count() >= measured.peers.len();
        measured.one_way_peers().filter(|_| is_reached).collect()
    }

    /// Returns whether the disk of this node hangs, and those of a majority of a group are quick.
    pub(crate) fn hangs_alone(&self, members: impl FnOnce() -> Members) -> bool {
        if !self.is_disk_hanging() {
            return false;
        }
        let (voters, measured) = (members().voters, self.measured.borrow());
        let peers = voters.iter().filter_map(|it| measured.peers.get(it));
        peers.filter(|it| it.report.disk < Delays::SLOW).count() > voters.len() / 2
    }

    /// Like [`Timing::for_answer`], for an answer that waits for the disk of `node`.
    pub(crate) fn for_stored_answer(&self, node: NodeId, healthy: Duration) -> Duration {
        let flush = self.measured.borrow().flush_of(node);
        self.for_answer(node, healthy) + flush.min(HANGING_FLUSH) * MARGIN
    }

    pub(crate) fn round_trip(&self, node: NodeId) -> Duration {
        self.measured.borrow().round_trip(node)
    }

    pub(crate) fn has_much_slower_disk(&self, node: NodeId) -> bool {
        let measured = self.measured.borrow();
        let bearable = (measured.flush.get() * MARGIN).clamp(Delays::SLOW, HANGING_FLUSH);
        measured.flush_of(node) >= bearable
    }

    pub(crate) fn cannot_reach_back(&self, node: NodeId) -> bool {
        let measured = self.measured.borrow();
        let peer = measured.peers.get(&node);
        peer.is_some_and(|it| it.report.cannot_reach_back)
    }

    /// Returns the factors for the instance of a group.
    pub(crate) fn stretch(&self, members: impl FnOnce() -> Members) -> Stretch {
        let measured = self.measured.borrow();
        if measured.level() == 0 {
            return Stretch::NONE;
        }
        let voters = members().voters;
        let is_quick = measured.has_quick_majority(voters.iter(), voters.len());
        let round_trips = voters.iter().map(|it| measured.patience(*it, is_quick));
        let round_trip = round_trips.max().unwrap_or_default();
        // An election needs the disks of the fastest majority.
        let connected = voters.iter().filter(|it| measured.peers.contains_key(it));
        let mut flushes: Vec<_> = connected.map(|it| measured.flush_of(*it)).collect();
        flushes.sort_unstable();
        flushes.truncate(voters.len() / 2);
        let flush = flushes.into_iter().fold(measured.flush.get(), Ord::max);
        Stretch {
            with_leader: factor(round_trip),
            // The next flush can wait for a whole sync before its own.
            electing: factor(round_trip + flush * 2),
        }
    }

    /// Returns the factor for the heartbeats of a leader. Round trips are about the same from both
    /// ends, so half of the shortest one keeps even the least patient follower content.
    pub(crate) fn heartbeat_factor(&self, members: impl FnOnce() -> Members) -> u32 {
        let measured = self.measured.borrow();
        if measured.level() == 0 {
            return 1;
        }
        let voters = members().voters;
        let peers = voters.iter().filter_map(|it| measured.peers.get(it));
        let shortest = peers.map(|it| it.round_trip.get()).min();
        factor(shortest.unwrap_or_default() / 2)
    }

    pub(crate) fn changes(&self) -> TimingChanges {
        TimingChanges(self.measured.subscribe())
    }

    pub(crate) fn forget(&self, node: NodeId) {
        self.update(|measured| {
            measured.peers.remove(&node);
        });
    }

    /// Times a flush that begins, unless another one is being timed.
    pub(crate) fn time_flush(self: &Arc<Self>) -> Option<TimedFlush> {
        let mut began = self.timed_flush.try_lock().filter(|it| it.is_none())?;
        *began = Some(Instant::now());
        Some(TimedFlush(Arc::clone(self)))
    }

    /// Times an allocation like a flush, because its batch starts no flush meanwhile. A long queue
    /// that moves is only load, so the time starts again whenever one ends.
    pub(crate) fn time_allocation(self: &Arc<Self>) -> TimedAllocation {
        let (count, since) = &mut *self.allocations.lock();
        *count += 1;
        since.get_or_insert_with(Instant::now);
        TimedAllocation(Arc::clone(self))
    }

    /// Measures the delays of a node until it has ended.
    pub(crate) async fn measure(timing: Weak<Self>) {
        loop {
            let due = Instant::now() + SAMPLE_INTERVAL;
            sleep_until(due).await;
            let Some(timing) = timing.upgrade() else {
                return;
            };
            let (late, began) = (due.elapsed(), *timing.timed_flush.lock());
            let began = began.into_iter().chain(timing.allocations.lock().1).min();
            // A pause of the process is not the fault of its disk.
            let flush = began.map(|it| it.elapsed().saturating_sub(late));
            timing.update(|measured| {
                measured.lateness.record(late);
                measured.flush.record(flush.unwrap_or_default());
                let is_slow = measured.delays().longest() >= Delays::SLOW;
                measured.slow_since = is_slow.then(|| measured.slow_since.unwrap_or(due));
            });
            let now = timing.measured.borrow().handicap(flush.unwrap_or_default());
            timing
                .handicap
                .send_if_modified(|it| std::mem::replace(it, now) != now);
        }
    }

    fn update(&self, change: impl FnOnce(&mut Measured)) {
        self.measured.send_if_modified(|measured| {
            let before = measured.level();
            change(measured);
            measured.level() != before
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn ping(timing: &Timing, node: u64, round_trip_ms: u64, disk_ms: u64) {
        let report = PeerReport {
            disk: millis(disk_ms),
            cannot_reach_back: false,
        };
        timing.record_ping(NodeId::new(node), millis(round_trip_ms), report);
    }

    fn factors(timing: &Timing, voters: &[u64]) -> (u32, u32) {
        let stretch = timing.stretch(|| Members {
            voters: voters.iter().copied().map(NodeId::new).collect(),
            ..Members::default()
        });
        (stretch.with_leader, stretch.electing)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_link_stretches_only_its_groups_while_it_is_connected() {
        let timing = Timing::default();
        ping(&timing, 2, 100, 0);
        ping(&timing, 3, 1000, 0);
        assert_eq!(factors(&timing, &[1, 2, 3]), (4, 4));
        assert_eq!(factors(&timing, &[1, 2]), (1, 1));
        timing.forget(NodeId::new(3));
        assert_eq!(factors(&timing, &[1, 2, 3]), (1, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn stalls_earn_a_node_only_limited_patience() {
        for (suspect_ms, other_ms, expected) in [
            ([1, 1, 7000, 1], Some(1), (2, 2000)),
            ([1, 1000, 3000, 7000], Some(1), (2, 2000)),
            ([2000, 2000, 7000, 2000], Some(1), (8, 8000)),
            ([1, 1, 7000, 1], Some(600), (8, 8000)),
            ([1, 1, 7000, 1], None, (8, 8000)),
            ([7000, 7000, 7000, 7000], None, (28, 28_000)),
        ] {
            let timing = Timing::default();
            other_ms.into_iter().for_each(|it| ping(&timing, 2, it, 0));
            suspect_ms
                .into_iter()
                .for_each(|it| ping(&timing, 3, it, 0));
            let silence = timing.for_silence(NodeId::new(3), Duration::ZERO);
            let found = (factors(&timing, &[1, 2, 3]).0, silence.as_millis());
            assert_eq!(found, expected, "{suspect_ms:?} beside {other_ms:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_an_election_grows_up_to_a_limit() {
        let timing = Timing::default();
        for (round_trip_ms, wait_ms) in [(0, 2000), (500, 4000), (60_000, 10_000)] {
            ping(&timing, 2, round_trip_ms, 0);
            assert_eq!(timing.for_election(millis(2000)), millis(wait_ms));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_election_allows_for_the_disks_that_it_needs() {
        let timing = Timing::default();
        ping(&timing, 2, 0, 0);
        ping(&timing, 3, 0, 2000);
        assert_eq!(factors(&timing, &[1, 2, 3]), (1, 1));
        timing.forget(NodeId::new(2));
        assert_eq!(factors(&timing, &[1, 2, 3]), (1, 16));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_is_stuck_only_while_others_can_take_its_clients() {
        let timing = Arc::<Timing>::default();
        tokio::spawn(Timing::measure(Arc::downgrade(&timing)));
        let (flush, stuck) = (timing.time_flush(), timing.handicap());
        ping(&timing, 2, 0, 0);
        for (other_disk_ms, time, expected) in [
            (0, HANGING_FLUSH * 2, false),
            (5000, STUCK_FLUSH, false),
            (0, SAMPLE_INTERVAL * 2, true),
        ] {
            ping(&timing, 3, 0, other_disk_ms);
            sleep(time).await;
            assert_eq!(stuck.borrow().is_some(), expected);
        }
        drop(flush);
        sleep(SAMPLE_INTERVAL * 2).await;
        assert!(stuck.borrow().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_is_unreachable_if_most_others_say_so_for_a_while() {
        let timing = Arc::<Timing>::default();
        tokio::spawn(Timing::measure(Arc::downgrade(&timing)));
        ping(&timing, 3, 0, 0);
        for (node, cannot_reach_back, peers) in
            [(2, true, 0), (3, true, 1), (3, true, 2), (2, false, 1)]
        {
            let report = PeerReport {
                cannot_reach_back,
                ..PeerReport::default()
            };
            timing.record_ping(NodeId::new(node), Duration::ZERO, report);
            sleep(RECONNECT_TIMEOUT * 2 / 3).await;
            assert_eq!(timing.one_way_peers().len(), peers);
            assert_eq!(timing.handicap().borrow().is_some(), peers == 2);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn allocations_hang_only_if_none_of_them_ends() {
        let timing = Arc::<Timing>::default();
        tokio::spawn(Timing::measure(Arc::downgrade(&timing)));
        let last = timing.time_allocation();
        for _ in 0..4 {
            let _earlier = timing.time_allocation();
            sleep(HANGING_FLUSH / 2).await;
            assert!(!timing.is_disk_hanging());
        }
        sleep(HANGING_FLUSH * 2).await;
        assert!(timing.is_disk_hanging());
        drop(last);
        sleep(HANGING_FLUSH).await;
        assert_eq!(timing.delays().disk, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flush_counts_before_it_ends_and_is_forgotten_soon_afterwards() {
        let timing = Arc::<Timing>::default();
        tokio::spawn(Timing::measure(Arc::downgrade(&timing)));
        let flush = timing.time_flush();
        sleep(HANGING_FLUSH + 2 * SAMPLE_INTERVAL).await;
        assert!(timing.is_disk_hanging() && timing.lasting_delays().is_none());
        sleep(LASTING_SLOWNESS).await;
        assert!(timing.lasting_delays().is_some());
        drop(flush);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(timing.delays().disk, Duration::ZERO);
        assert_eq!(timing.lasting_delays(), None);
    }
}

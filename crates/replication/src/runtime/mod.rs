//! The runtime of openraft: Tokio, with small channels and with a clock for each instance.
//!
//! A batch passes about twenty channels of its group, and a node with many groups finds none of
//! them in the processor's cache. Tokio's channels are built for many threads and occupy many cache
//! lines. These have one lock each.
//!
//! Each awake leader has a periodic timer. At arbitrary times, these timers would wake a thread
//! for each replica, and every heartbeat would need its own message.

mod clock;
mod mpsc;
pub(crate) mod watch;

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::OnceLock,
    time::Duration,
};

use futures::future::BoxFuture;
use openraft::{AsyncRuntime, OptionalSend, impls::TokioRuntime};
use tokio::time::Instant;

pub(crate) use self::clock::{Clock, Hold, RaftInstant, Stretch};

/// The interval at which the timer of a replica fires.
pub(crate) const TICK: Duration = Duration::from_millis(70);
/// The number of times within [`TICK`] at which timers fire. At a single time, thousands of
/// replicas would delay the requests of clients.
const PHASES: u32 = 4;

#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

/// Returns the first time from `wanted` on at which the timers of a phase fire. Both times are
/// measured from the same origin.
fn next_tick(wanted: Duration, phase: u32) -> Duration {
    let shift = TICK / PHASES * (phase % PHASES);
    let ticks = (wanted + shift).as_nanos().div_ceil(TICK.as_nanos());
    Duration::from_nanos_u128(ticks * TICK.as_nanos()) - shift
}

/// Returns the first time after `time` from now at which the timers of other replicas fire too.
pub(crate) fn tick_after(time: Duration) -> Instant {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    let now = Instant::now();
    let since_origin = now.saturating_duration_since(*ORIGIN.get_or_init(|| now));
    let task = BuildHasherDefault::<DefaultHasher>::new().hash_one(tokio::task::try_id());
    now + (next_tick(since_origin + time, task as u32) - since_origin)
}

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = RaftInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = mpsc::Channel;
    type Watch = watch::Channel;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        tokio::time::sleep_until(deadline.wake_time())
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        // With the box, Tokio's task is compiled once for each type of result.
        let future: BoxFuture<'static, T::Output> = Box::pin(future);
        match Clock::current() {
            Some(clock) => tokio::spawn(clock.scope(future)),
            None => tokio::spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(deadline.wake_time(), future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Suite = openraft_rt::testing::Suite<Runtime>;

    #[tokio::test]
    async fn channels_pass_the_tests_of_openraft() {
        Suite::test_mpsc_recv_empty().await;
        Suite::test_mpsc_recv_channel_closed().await;
        Suite::test_mpsc_weak_sender_wont_prevent_channel_close().await;
        Suite::test_mpsc_weak_sender_upgrade().await;
        Suite::test_mpsc_send().await;
        Suite::test_mpsc_send_to_closed_channel().await;
        Suite::test_mpsc_backpressure().await;
        Suite::test_watch_init_value().await;
        Suite::test_watch_overwrite_init_value().await;
        Suite::test_watch_send_error_no_receiver().await;
        Suite::test_watch_send_if_modified().await;
        Suite::test_watch_wait_until_ge().await;
        Suite::test_watch_wait_until().await;
        Suite::test_watch_changed_marks_as_seen().await;
        Suite::test_watch_borrow_and_update_marks_seen().await;
        Suite::test_watch_changed_returns_immediately_when_unseen().await;
        Suite::test_watch_multiple_borrow_then_changed().await;
        Suite::test_watch_wait_loop_pattern().await;
        Suite::test_watch_multiple_receivers().await;
        Suite::test_watch_subscribe().await;
        Suite::test_watch_send_if_different().await;
        Suite::test_watch_send_if_greater().await;
    }

    #[test]
    fn timers_of_a_phase_fire_together_and_never_early() {
        let tick = |millis, phase| next_tick(Duration::from_millis(millis), phase).as_millis();
        assert_eq!([1, 69, 70, 71].map(|at| tick(at, 0)), [70, 70, 70, 140]);
        assert_eq!([1, 35, 36, 105].map(|at| tick(at, 6)), [35, 35, 105, 105]);
    }
}

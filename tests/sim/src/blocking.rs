//! Makes `spawn_blocking` deterministic. Its thread runs only while the simulation has nothing else
//! to do, and the simulation waits until that thread has ended.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Builder;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Thread {
    Absent,
    Waiting,
    Running,
}

static THREAD: Mutex<Thread> = Mutex::new(Thread::Absent);
static CHANGED: Condvar = Condvar::new();

pub(crate) fn take_turns(builder: &mut Builder) -> &mut Builder {
    builder
        .max_blocking_threads(1)
        .thread_keep_alive(Duration::ZERO)
        // This is the only hook that runs in the caller of `spawn_blocking`.
        .thread_name_fn(|| {
            set(Thread::Waiting);
            "blocking".to_owned()
        })
        .on_thread_start(|| wait_for(Thread::Running))
        .on_thread_stop(|| set(Thread::Absent))
        .on_thread_park(run_waiting)
}

/// Runs the blocking tasks that have been spawned. The end of a runtime waits for them.
pub(crate) fn run_waiting() {
    if *THREAD.lock() == Thread::Waiting {
        set(Thread::Running);
        wait_for(Thread::Absent);
    }
}

fn set(state: Thread) {
    *THREAD.lock() = state;
    CHANGED.notify_all();
}

fn wait_for(state: Thread) {
    CHANGED.wait_while(&mut THREAD.lock(), |it| *it != state);
}

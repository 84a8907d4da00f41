//! Makes `spawn_blocking` deterministic. Its thread runs only while the simulation has nothing else
//! to do, and the simulation waits until that thread has ended.
//!
//! Only that thread, the workers of a store, and the work in [`may_block`] may wait for a disk.

use std::{cell::Cell, time::Duration};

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

thread_local! {
    static MAY_BLOCK: Cell<bool> = const { Cell::new(false) };
}

/// Runs work that a real node does outside the threads of its runtime.
pub(crate) fn may_block<T>(work: impl FnOnce() -> T) -> T {
    let before = MAY_BLOCK.replace(true);
    let result = work();
    MAY_BLOCK.set(before);
    result
}

/// Fails if a task of the runtime calls a disk. A slow disk would stop all tasks of its thread.
#[track_caller]
pub(crate) fn assert_may_block() {
    assert!(MAY_BLOCK.get(), "a task of the runtime waits for the disk");
}

pub(crate) fn take_turns(builder: &mut Builder) -> &mut Builder {
    builder
        .max_blocking_threads(1)
        .thread_keep_alive(Duration::ZERO)
        // This is the only hook that runs in the caller of `spawn_blocking`.
        .thread_name_fn(|| {
            set(Thread::Waiting);
            "blocking".to_owned()
        })
        .on_thread_start(|| {
            MAY_BLOCK.set(true);
            wait_for(Thread::Running);
        })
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

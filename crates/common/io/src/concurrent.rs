//! Overlaps operations that wait for the disk, on threads that are reused.

use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{Disk, SharedWork};

/// A network disk serves about this many requests in the time of one.
const MAX_THREADS: usize = 16;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Calls `work` for each item on up to `threads` threads of a disk, one of which is the caller.
/// Returns the results in the order of the items.
///
/// # Errors
/// Returns the first error. Items that have not begun by then are skipped.
pub fn overlapped<T: Send + 'static, R: Send + 'static, E: Send + 'static>(
    disk: &dyn Disk,
    threads: usize,
    items: Vec<T>,
    work: impl Fn(T) -> Result<R, E> + Send + Sync + 'static,
) -> Result<Vec<R>, E> {
    let threads = threads.min(items.len());
    if threads <= 1 {
        return items.into_iter().map(work).collect();
    }
    let slots: Vec<Option<R>> = items.iter().map(|_| None).collect();
    let done = Arc::new(Mutex::new(Ok::<_, E>(slots)));
    let (rest, filled) = (Mutex::new(items.into_iter().enumerate()), Arc::clone(&done));
    let do_rest = move || {
        let next = || rest.lock().next();
        while let Some((at, item)) = next() {
            let result = work(item);
            match (&mut *filled.lock(), result) {
                (Ok(slots), Ok(result)) => slots[at] = Some(result),
                (done @ Ok(_), Err(error)) => return *done = Err(error),
                (Err(_), _) => return,
            }
        }
    };
    disk.overlap(threads, Arc::new(do_rest));
    let slots = std::mem::replace(&mut *done.lock(), Ok(Vec::new()))?;
    Ok(slots.into_iter().flatten().collect())
}

/// The threads of one disk. No caller waits for a thread that another caller occupies.
#[derive(Default)]
pub(super) struct Pool {
    state: Mutex<State>,
    requested: Condvar,
}

#[derive(Default)]
struct State {
    requests: VecDeque<(SharedWork, mpsc::Sender<thread::Result<()>>)>,
    /// The threads without work, including those that are starting.
    idle: usize,
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pool")
    }
}

impl Pool {
    /// See [`Disk::overlap`]. The panic of another thread continues in the caller.
    pub(super) fn overlap(self: &Arc<Self>, threads: usize, work: &SharedWork) {
        let (sender, outcomes) = mpsc::channel();
        let mut state = self.state.lock();
        for _ in 1..threads.min(MAX_THREADS) {
            state.requests.push_back((Arc::clone(work), sender.clone()));
            if state.idle >= state.requests.len() {
                self.requested.notify_one();
                continue;
            }
            let (pool, builder) = (Arc::clone(self), thread::Builder::new());
            // If no thread can be started, the others do its part.
            let started = builder
                .name("quipu-disk".to_owned())
                .spawn(move || pool.serve());
            state.idle += usize::from(started.is_ok());
        }
        drop((state, sender));
        work();
        self.state
            .lock()
            .requests
            .retain(|it| !Arc::ptr_eq(&it.0, work));
        for outcome in outcomes {
            outcome.unwrap_or_else(|panic| resume_unwind(panic));
        }
    }

    fn serve(&self) {
        let mut state = self.state.lock();
        loop {
            self.requested
                .wait_while_for(&mut state, |it| it.requests.is_empty(), IDLE_TIMEOUT);
            state.idle -= 1;
            let Some((work, caller)) = state.requests.pop_front() else {
                return;
            };
            let outcome =
                MutexGuard::unlocked(&mut state, move || catch_unwind(AssertUnwindSafe(&*work)));
            // This comes first, so that the next request of the caller finds the thread.
            state.idle += 1;
            drop(caller.send(outcome));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, sync::Barrier};

    use super::*;
    use crate::RealDisk;

    /// Runs four operations, none of which ends before all have begun.
    fn together<R: Send + 'static>(
        disk: &RealDisk,
        work: impl Fn(u8) -> Result<R, u8> + Send + Sync + 'static,
    ) -> Result<Vec<R>, u8> {
        let all_begun = Barrier::new(4);
        overlapped(disk, 4, vec![0, 1, 2, 3], move |item| {
            all_begun.wait();
            work(item)
        })
    }

    #[test]
    fn slow_operations_overlap_on_the_same_threads_each_time() {
        let disk = RealDisk::new(&std::env::temp_dir()).unwrap();
        assert_eq!(together(&disk, Ok), Ok(vec![0, 1, 2, 3]));
        let round = |_| together(&disk, |_| Ok(thread::current().id())).unwrap();
        assert_eq!((0..5).flat_map(round).collect::<HashSet<_>>().len(), 4);
    }

    #[test]
    fn errors_and_panics_of_other_threads_reach_the_caller() {
        let disk = RealDisk::new(&std::env::temp_dir()).unwrap();
        let caller = thread::current().id();
        let only_here = move |_: u8| (thread::current().id() == caller).then_some(()).ok_or(7_u8);
        assert_eq!(together(&disk, only_here), Err(7));
        let panicking = || together(&disk, move |it| only_here(it).map_err(|_| panic!("knot")));
        assert!(catch_unwind(AssertUnwindSafe(panicking)).is_err());
    }
}

//! Background work that has a task only while there is something to do.
//!
//! A node has a hundred thousand replicas and coordinators that wait for days. Between two runs, a
//! job keeps only its fields. Its *alarm* is a waker that starts a task for the next run.

use std::{
    fmt,
    ops::ControlFlow,
    sync::{Arc, OnceLock},
    task::{Wake, Waker},
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::tasks::TaskOwner;

/// Work that repeats when its alarm rings. Two runs never overlap.
pub trait Job: Send + 'static {
    /// Does all work that is due. `Break` ends the job.
    ///
    /// A run that continues must have given `alarm` to each source of further work. It must use no
    /// future that withdraws its waker when it is dropped, as those of `tokio::sync` do.
    fn run<'a>(&'a mut self, alarm: &'a Waker) -> BoxFuture<'a, ControlFlow<()>>;
}

enum State {
    Waiting(Box<dyn Job>),
    /// A task is about to take the job.
    Due(Box<dyn Job>),
    Running,
    /// The alarm has rung during the run.
    DueAgain,
    Ended,
}

struct Slot {
    name: &'static str,
    host: Arc<Host>,
    state: Mutex<State>,
}

/// Runs the jobs of a node.
struct Host {
    owner: TaskOwner,
    /// An alarm can ring on a thread of the storage.
    runtime: Handle,
    slots: Mutex<Vec<Arc<Slot>>>,
}

/// The jobs of a node. They end with the runtime, as its tasks do.
#[derive(Default)]
pub(crate) struct Jobs(OnceLock<Arc<Host>>);

impl fmt::Debug for Jobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Jobs")
    }
}

impl Jobs {
    /// Starts the first run of a job, and returns its alarm.
    pub(crate) fn start(&self, owner: &TaskOwner, name: &'static str, job: Box<dyn Job>) -> Waker {
        let host = self.0.get_or_init(|| Host::start(owner.clone()));
        let slot = Arc::new(Slot {
            name,
            host: Arc::clone(host),
            state: Mutex::new(State::Waiting(job)),
        });
        let mut slots = host.slots.lock();
        if slots.len() == slots.capacity() {
            slots.retain(|it| !matches!(*it.state.lock(), State::Ended));
            // Otherwise, a single free place would cause another search.
            let count = slots.len();
            slots.reserve(count / 2);
        }
        slots.push(Arc::clone(&slot));
        drop(slots);
        slot.wake_by_ref();
        Waker::from(slot)
    }

    /// Rings the alarm of each job.
    pub(crate) fn ring_all(&self) {
        let slots = self.0.get().map(|it| it.slots.lock().clone());
        slots.into_iter().flatten().for_each(Wake::wake);
    }
}

impl Host {
    fn start(owner: TaskOwner) -> Arc<Self> {
        let host = Arc::new(Self {
            owner,
            runtime: Handle::current(),
            slots: Mutex::default(),
        });
        let ending = EndWithRuntime(Arc::clone(&host));
        tokio::spawn(async move {
            let _ending = ending;
            std::future::pending::<()>().await;
        });
        host
    }
}

/// A waiting job and the sources of its work refer to each other. They would keep the files of a
/// node open in a process that goes on without it.
struct EndWithRuntime(Arc<Host>);

impl Drop for EndWithRuntime {
    fn drop(&mut self) {
        let slots = std::mem::take(&mut *self.0.slots.lock());
        slots.iter().for_each(|it| it.end());
    }
}

impl Slot {
    /// A job is dropped without the lock, because that can ring its alarm.
    fn end(&self) {
        let state = std::mem::replace(&mut *self.state.lock(), State::Ended);
        drop(state);
    }

    fn change<T>(&self, change: impl FnOnce(State) -> (State, T)) -> T {
        let mut state = self.state.lock();
        let (next, result) = change(std::mem::replace(&mut *state, State::Ended));
        *state = next;
        result
    }

    async fn run_while_due(self: Arc<Self>) {
        let alarm = Waker::from(Arc::clone(&self));
        let mut due = self.change(|state| match state {
            State::Due(job) => (State::Running, Some(job)),
            other => (other, None),
        });
        while let Some(mut job) = due {
            if job.run(&alarm).await.is_break() {
                return self.end();
            }
            let goes_on;
            (due, goes_on) = self.change(|state| match state {
                State::Running => (State::Waiting(job), (None, false)),
                State::DueAgain => (State::Running, (Some(job), true)),
                other => (other, (Some(job), false)),
            });
            if !goes_on {
                return;
            }
            // A run need not wait for anything, and other tasks must get their turn.
            tokio::task::coop::consume_budget().await;
        }
    }
}

impl Wake for Slot {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let needs_task = self.change(|state| match state {
            State::Waiting(job) => (State::Due(job), true),
            State::Running => (State::DueAgain, false),
            other => (other, false),
        });
        if needs_task {
            let running = Box::pin(Arc::clone(self).run_while_due());
            let Host { owner, runtime, .. } = &*self.host;
            runtime.spawn(owner.own(self.name, running));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use tokio::{runtime::Builder, time::sleep};

    use super::*;
    use crate::runtime::watch;

    /// Copies a number, which takes a second. It ends at 0, and panics at 13.
    struct Copier(watch::Receiver<u32>, watch::Sender<u32>);

    impl Job for Copier {
        fn run<'a>(&'a mut self, alarm: &'a Waker) -> BoxFuture<'a, ControlFlow<()>> {
            Box::pin(async move {
                self.0.mark_unchanged_for(alarm);
                let number = *self.0.borrow();
                assert_ne!(number, 13);
                sleep(Duration::from_secs(1)).await;
                self.1.set(number);
                match number {
                    0 => ControlFlow::Break(()),
                    _ => ControlFlow::Continue(()),
                }
            })
        }
    }

    fn start(owner: &TaskOwner) -> (watch::Sender<u32>, watch::Receiver<u32>) {
        let (input, output) = (watch::Sender::new(1), watch::Sender::new(0));
        let copied = output.subscribe();
        let copier = Box::new(Copier(input.subscribe(), output));
        Jobs::default().start(owner, "copier", copier);
        (input, copied)
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_has_no_task_between_its_runs_and_misses_no_alarm() {
        let tasks = || Handle::current().metrics().num_alive_tasks();
        let (input, mut copied) = start(&TaskOwner::default());
        sleep(Duration::from_millis(500)).await;
        let running = tasks();
        input.set(2);
        copied.wait_for(|it| *it == 2).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(tasks(), running - 1);

        std::thread::scope(|it| it.spawn(|| input.set(0)).join().unwrap());
        copied.wait_for(|it| *it == 0).await.unwrap();
        assert!(copied.changed().await.is_err(), "the job is not dropped");
    }

    #[tokio::test(start_paused = true)]
    async fn the_panic_of_a_later_run_reaches_the_owner() {
        let owner = TaskOwner::default();
        let (input, mut copied) = start(&owner);
        copied.changed().await.unwrap();
        input.set(13);
        let failure = owner.failed().await.to_string();
        assert!(failure.contains(r#""copier" panicked"#), "{failure}");
    }

    #[test]
    fn a_waiting_job_ends_with_its_runtime() {
        let mut runtime = Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        let (_input, mut copied) = runtime.block_on(async {
            let channels = start(&TaskOwner::default());
            sleep(Duration::from_secs(5)).await;
            channels
        });
        copied.mark_unchanged();
        drop(runtime);
        assert!(matches!(copied.changed().now_or_never(), Some(Err(_))));
    }
}

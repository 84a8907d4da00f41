//! Runs large uploads on threads of low priority.
//!
//! The checksum, the encryption and the copy of an object take a core for up to a few hundred
//! milliseconds, and the library does not divide that work. The kernel therefore has to give the
//! processor to producers first, unless the upload is behind. A thread cannot raise its priority
//! again, so each priority has its own threads.

use std::{io, sync::Arc, thread};

use object_store::{Error, ObjectStore, ObjectStoreExt, PutPayload, path::Path};
use quipu_remote::Priority;
use rustix::process::{getpriority_process, setpriority_process};
use tokio::{
    runtime::{Builder, Runtime},
    sync::OnceCell,
};
use tokio_util::task::AbortOnDropHandle;

/// Together, they encrypt more than a network carries.
const MAX_WORKERS: usize = 4;
/// Beside threads that are always busy, such a thread still gets about a tenth of a core.
const NICE_INCREMENT: i32 = 10;

/// The threads start with the first upload, and end with this value.
pub(crate) struct Uploader {
    /// A connection stays on the runtime that opened it. With a shared client, the caller's threads
    /// would encrypt some uploads, and these threads would receive some reads.
    store: Arc<dyn ObjectStore>,
    yielding: OnceCell<Runtime>,
    equal: OnceCell<Runtime>,
}

impl Uploader {
    pub(crate) fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self {
            store,
            yielding: OnceCell::new(),
            equal: OnceCell::new(),
        }
    }

    /// Writes an object. Dropping the returned future ends the upload.
    pub(crate) async fn put(
        &self,
        key: Path,
        payload: PutPayload,
        priority: Priority,
    ) -> object_store::Result<()> {
        let store = Arc::clone(&self.store);
        let upload = async move { store.put(&key, payload).await.map(drop) };
        self.run(priority, upload)
            .await
            .map_err(|error| Error::Generic {
                store: "bucket",
                source: error.into(),
            })?
    }

    /// Returns an error if no thread can be started, or if `upload` panics.
    async fn run<T: Send + 'static>(
        &self,
        priority: Priority,
        upload: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<T> {
        let (runtime, increment) = match priority {
            Priority::Yielding => (&self.yielding, NICE_INCREMENT),
            Priority::Equal => (&self.equal, 0),
        };
        let runtime = runtime
            .get_or_try_init(|| async { start(increment) })
            .await?;
        Ok(AbortOnDropHandle::new(runtime.spawn(upload)).await?)
    }
}

impl Drop for Uploader {
    fn drop(&mut self) {
        // Dropping a runtime would block the task that drops the bucket.
        for runtime in [self.yielding.take(), self.equal.take()]
            .into_iter()
            .flatten()
        {
            runtime.shutdown_background();
        }
    }
}

fn start(nice_increment: i32) -> io::Result<Runtime> {
    // A thread inherits the value of the one that starts it, so increments would add up.
    let nice = getpriority_process(None)? + nice_increment;
    // A virtual disk can need the cores that a machine fills, whatever the priority of its threads.
    let threads = thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2));
    Builder::new_multi_thread()
        .worker_threads(threads.min(MAX_WORKERS))
        .max_blocking_threads(threads)
        .thread_name("upload")
        .on_thread_start(move || {
            // Only on Linux does the value belong to a single thread.
            if cfg!(target_os = "linux") {
                let _hint = setpriority_process(None, nice);
            }
        })
        .enable_all()
        .build()
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use object_store::memory::InMemory;
    use tokio::sync::oneshot;

    use super::*;

    fn uploader() -> Uploader {
        Uploader::new(Arc::new(InMemory::new()))
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn an_upload_and_its_blocking_work_yield_the_processor_unless_it_is_behind() {
        let nice = || getpriority_process(None).unwrap();
        let before = nice();
        let uploader = uploader();
        let lower = (before + NICE_INCREMENT).min(19);
        for (priority, expected) in [(Priority::Yielding, lower), (Priority::Equal, before)] {
            let upload = async move { (nice(), tokio::task::spawn_blocking(nice).await.unwrap()) };
            let during = uploader.run(priority, upload).await.unwrap();
            assert_eq!((during, nice()), ((expected, expected), before));
        }
    }

    #[tokio::test]
    async fn an_upload_ends_when_its_caller_stops_waiting() {
        let uploader = uploader();
        let ((start, started), (held, released)) = (oneshot::channel(), oneshot::channel::<()>());
        let upload = async move {
            let _held = held;
            start.send(()).unwrap();
            pending::<()>().await;
        };
        tokio::select! {
            _ = uploader.run(Priority::Yielding, upload) => panic!("the upload has no end"),
            started = started => started.unwrap(),
        }
        released.await.unwrap_err();
    }
}

//! Runs large uploads on threads of low priority.
//!
//! The checksum, the encryption and the copy of an object take a core for up to a few hundred
//! milliseconds, and the library does not divide that work. The kernel therefore has to give the
//! processor to producers first.
//!
//! A connection stays on the runtime that opened it, and all requests share the connections. An
//! upload can therefore be encrypted by the caller's threads, and a read be received by these.

use std::{io, thread};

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
#[derive(Debug, Default)]
pub(crate) struct Uploader(OnceCell<Runtime>);

impl Uploader {
    /// Runs `upload` until it ends, or until the returned future is dropped.
    ///
    /// # Errors
    /// Returns an error if no thread can be started, or if `upload` panics.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        upload: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<T> {
        let runtime = self.0.get_or_try_init(|| async { start() }).await?;
        Ok(AbortOnDropHandle::new(runtime.spawn(upload)).await?)
    }
}

impl Drop for Uploader {
    fn drop(&mut self) {
        // Dropping a runtime would block the task that drops the bucket.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

fn start() -> io::Result<Runtime> {
    // A thread inherits the value of the one that starts it, so increments would add up.
    let nice = getpriority_process(None)? + NICE_INCREMENT;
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

    use tokio::sync::oneshot;

    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn an_upload_and_its_blocking_work_yield_the_processor_to_the_caller() {
        let nice = || getpriority_process(None).unwrap();
        let before = nice();
        let upload = async move { (nice(), tokio::task::spawn_blocking(nice).await.unwrap()) };
        let during = Uploader::default().run(upload).await.unwrap();
        let expected = (before + NICE_INCREMENT).min(19);
        assert_eq!((during, nice()), ((expected, expected), before));
    }

    #[tokio::test]
    async fn an_upload_ends_when_its_caller_stops_waiting() {
        let uploader = Uploader::default();
        let ((start, started), (held, released)) = (oneshot::channel(), oneshot::channel::<()>());
        let upload = async move {
            let _held = held;
            start.send(()).unwrap();
            pending::<()>().await;
        };
        tokio::select! {
            _ = uploader.run(upload) => panic!("the upload has no end"),
            started = started => started.unwrap(),
        }
        released.await.unwrap_err();
    }
}

//! Reports the panic of a worker to its owner.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
};

use super::{Schedule, Worker};

/// Returns the message of a panic that was caught.
pub fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = || panic.downcast_ref::<String>().map(String::as_str);
    let message = panic.downcast_ref::<&str>().copied().or_else(formatted);
    message.unwrap_or("no message")
}

/// A worker that ends after a panic, and passes its message to `on_panic`.
#[expect(missing_debug_implementations, reason = "it holds only closures")]
pub struct Supervised {
    pub worker: Box<dyn Worker>,
    pub on_panic: Box<dyn Fn(&str) + Send>,
}

impl Worker for Supervised {
    fn step(&mut self, timed_out: bool) -> Schedule {
        // The worker is not used again after a panic.
        let stepped = catch_unwind(AssertUnwindSafe(|| self.worker.step(timed_out)));
        stepped.unwrap_or_else(|panic| {
            (self.on_panic)(panic_message(&*panic));
            Schedule::Never
        })
    }

    fn is_low_priority(&self) -> bool {
        self.worker.is_low_priority()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::{Schedule, Supervised, Worker};

    struct Broken;

    impl Worker for Broken {
        fn step(&mut self, timed_out: bool) -> Schedule {
            panic!("timed out: {timed_out}")
        }
    }

    #[test]
    fn panic_ends_the_worker_and_reaches_its_owner() {
        let (sender, messages) = mpsc::channel();
        let mut worker = Supervised {
            worker: Box::new(Broken),
            on_panic: Box::new(move |message| sender.send(message.to_owned()).unwrap()),
        };
        assert!(matches!(worker.step(true), Schedule::Never));
        assert_eq!(messages.try_recv().unwrap(), "timed out: true");
    }
}

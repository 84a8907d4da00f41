//! Handling of SIGINT and SIGTERM.

use std::{future::pending, io, time::Duration};

use anyhow::Result;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    time::timeout,
};

/// The time that a command has to finish after a signal.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// Receives SIGINT and SIGTERM. After the first call of [`Signals::new`], these signals no longer
/// end the process, even after the result was dropped.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    pub(crate) async fn next(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
        }
    }
}

/// Notifies a command that it should finish because of a signal.
#[derive(Clone, Debug)]
pub(crate) struct Stop(watch::Receiver<Option<SignalKind>>);

impl Stop {
    pub(crate) fn is_requested(&self) -> bool {
        self.0.borrow().is_some()
    }

    pub(crate) async fn requested(&mut self) {
        if self.0.wait_for(Option::is_some).await.is_err() {
            pending().await
        }
    }
}

/// Runs a command that must finish some work when it is stopped, such as committing offsets. After
/// a signal, [`Stop`] notifies the command, which should then return soon. The process then ends by
/// the same signal, so that a shell or a supervisor sees the usual exit status. It ends immediately
/// after a second signal, or after [`FINISH_TIMEOUT`].
pub(crate) async fn finish_on_signal<F>(command: impl FnOnce(Stop) -> F) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    let mut signals = Signals::new()?;
    let (sender, stop) = watch::channel(None);
    // Wait in a separate task, because the command can block in a write to standard output.
    tokio::spawn(async move {
        let signal = signals.next().await;
        sender.send_replace(Some(signal));
        if timeout(FINISH_TIMEOUT, signals.next()).await.is_err() {
            eprintln!(
                "error: the command did not finish within {FINISH_TIMEOUT:?} and was stopped"
            );
        }
        exit_by_signal(signal)
    });
    let finished = command(Stop(stop.clone())).await;
    let signal = *stop.borrow();
    if let Some(signal) = signal {
        if let Err(error) = &finished {
            quipu_options::exit::report(error);
        }
        exit_by_signal(signal)?;
    }
    finished
}

/// Ends the process as the signal would have without a handler.
fn exit_by_signal(signal: SignalKind) -> io::Result<()> {
    signal_hook::low_level::emulate_default_handler(signal.as_raw_value())
}

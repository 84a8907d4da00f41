//! Captures the logs and the panics of the tested code.

use std::{io::Write as _, sync::Mutex, time::Duration};

use tokio::time::sleep;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt as _};

use crate::{cluster::Cluster, invariants::violated, trace::Trace};

static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Writes the logs and panics of the tested code to the trace.
pub(crate) fn capture_logs(trace: &Trace) {
    let writer = trace.clone();
    let selected = std::env::var("QUIPU_SIM_LOG")
        .ok()
        .and_then(|it| it.parse().ok());
    let lines = tracing_subscriber::fmt()
        .with_writer(move || writer.clone())
        .without_time()
        .with_ansi(false)
        .with_max_level(tracing::Level::TRACE)
        .finish()
        .with(selected.unwrap_or_else(|| Targets::new().with_default(tracing::Level::WARN)));
    // This fails only if a subscriber is already set, and a process has only one run.
    let _ = tracing::subscriber::set_global_default(lines);
    std::panic::set_hook(Box::new(|panic| {
        let _ = writeln!(std::io::stderr(), "{panic}");
        if let Ok(mut panics) = PANICS.lock() {
            panics.push(panic.to_string());
        }
    }));
}

/// Reports a panic of any task as a violation.
pub(crate) async fn panicked(cluster: &Cluster) {
    loop {
        let panic = PANICS
            .lock()
            .ok()
            .and_then(|panics| panics.first().cloned());
        if let Some(panic) = panic {
            cluster.invariants.note(violated("panic", panic));
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

//! Records the faults that this machine can't inject. The run continues without them, but it does
//! not pass.

use std::{
    fmt::Debug,
    sync::atomic::{AtomicUsize, Ordering},
};

use anyhow::{Result, ensure};

static SKIPPED: AtomicUsize = AtomicUsize::new(0);

pub(crate) fn record(fault: &impl Debug, needs: &str) {
    println!("skipped: {fault:?}, which needs {needs}");
    SKIPPED.fetch_add(1, Ordering::Relaxed);
}

pub(crate) fn ensure_none() -> Result<()> {
    let skipped = SKIPPED.load(Ordering::Relaxed);
    ensure!(
        skipped == 0,
        "the run has skipped {skipped} of its faults: provide what they need, or select the \
         others with --faults, --losses or --transaction-faults"
    );
    Ok(())
}

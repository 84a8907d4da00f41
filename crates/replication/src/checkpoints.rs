//! Lets the trims of all partitions share checkpoints. Each checkpoint writes the state of every
//! partition of its store.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use quipu_storage::Store;
use tokio::time::{Instant, sleep_until};

use crate::blocking::blocking;

/// The minimum time between the starts of two checkpoints for trims.
const INTERVAL: Duration = Duration::from_secs(1);

/// The start of the last checkpoint of a store, and whether it has succeeded.
type Turn = Arc<tokio::sync::Mutex<Option<(Instant, bool)>>>;

#[derive(Debug, Default)]
pub(crate) struct Checkpoints(Mutex<Vec<(Weak<Store>, Turn)>>);

impl Checkpoints {
    fn turn_of(&self, store: &Arc<Store>) -> Turn {
        let mut all = self.0.lock();
        if let Some((_, turn)) = all.iter().find(|it| it.0.as_ptr() == Arc::as_ptr(store)) {
            return Arc::clone(turn);
        }
        let turn = Turn::default();
        all.push((Arc::downgrade(store), Arc::clone(&turn)));
        turn
    }

    /// Waits for a checkpoint that begins after this call.
    pub(crate) async fn next(&self, store: &Arc<Store>) -> Result<(), String> {
        let (asked_at, turn) = (Instant::now(), self.turn_of(store));
        let mut last = turn.lock().await;
        match *last {
            Some((began, true)) if began > asked_at => return Ok(()),
            Some((began, _)) => sleep_until(began + INTERVAL).await,
            None => {}
        }
        let (began, own) = (Instant::now(), Arc::clone(store));
        *last = Some((began, false));
        let written = blocking(store, move || own.checkpoint()).await;
        written
            .map_err(|error| error.to_string())?
            .map_err(|error| error.to_string())?;
        *last = Some((began, true));
        Ok(())
    }
}

//! Simulates a system outside of Quipu, such as a payment provider.
//!
//! The system accepts an idempotency key with each request. It records its effects as lines in a
//! file, so they survive the process. Only one process may use the file at a time.

use std::{
    collections::HashMap,
    fmt::Display,
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{sync::Mutex, time::sleep};

use super::trace;

/// The time between an effect and its response. A crash in this time causes a repeated request.
const RESPONSE_TIME: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub(crate) struct Provider<T> {
    name: &'static str,
    state: Arc<Mutex<(File, HashMap<String, T>)>>,
}

impl<T: Clone + Display + Serialize + DeserializeOwned> Provider<T> {
    pub(crate) fn open(dir: &Path, name: &'static str) -> Result<Self> {
        let path = path(dir, name);
        let file = File::options().create(true).append(true).open(&path)?;
        let effects = read(&path)?.into_iter().collect();
        let state = Arc::new(Mutex::new((file, effects)));
        Ok(Self { name, state })
    }

    /// Returns the effect of a key, if it has one.
    pub(crate) async fn find(&self, key: impl ToString) -> Option<T> {
        self.state.lock().await.1.get(&key.to_string()).cloned()
    }

    /// Applies `effect`, unless a request had the same key. Returns the first effect of the key.
    pub(crate) async fn request(&self, key: impl ToString, effect: T) -> Result<T> {
        let key = key.to_string();
        let mut state = self.state.lock().await;
        let (file, effects) = &mut *state;
        if let Some(first) = effects.get(&key) {
            trace(self.name, format!("{first} (known key, no new effect)"));
            return Ok(first.clone());
        }
        file.write_all((serde_json::to_string(&(&key, &effect))? + "\n").as_bytes())?;
        effects.insert(key, effect.clone());
        drop(state);
        trace(self.name, &effect);
        sleep(RESPONSE_TIME).await;
        Ok(effect)
    }
}

/// Returns all effects that a provider has applied, in order.
pub(crate) fn effects<T: DeserializeOwned>(dir: &Path, name: &str) -> Result<Vec<T>> {
    let lines = read(&path(dir, name))?.into_iter();
    Ok(lines.map(|(_, effect)| effect).collect())
}

fn path(dir: &Path, name: &str) -> PathBuf {
    dir.join(name).with_extension("jsonl")
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<Vec<(String, T)>> {
    let text = fs::read_to_string(path)?;
    let lines = text.lines().map(serde_json::from_str);
    Ok(lines.collect::<Result<_, _>>()?)
}

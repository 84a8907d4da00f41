//! Writes a large file in parts, so that it is never in memory as a whole.

use std::fs::File;

use anyhow::{Context, Result};
use object_store::WriteMultipart;

use super::{Backend, Store, bucket::PART_BYTES};

/// A file whose name no other writer uses. After a failure, a part of it can remain.
pub(crate) struct Upload {
    store: Store,
    path: String,
    state: State,
}

enum State {
    /// A file below one part takes a single request.
    Small(Vec<u8>),
    File(File),
    Parts(WriteMultipart),
}

impl Upload {
    pub(crate) fn new(store: Store, path: String) -> Self {
        let state = State::Small(Vec::new());
        Self { store, path, state }
    }

    pub(crate) async fn write(&mut self, bytes: Vec<u8>) -> Result<()> {
        let written = self.append(bytes).await;
        written.with_context(|| format!("cannot write {}/{}", self.store, self.path))
    }

    async fn append(&mut self, mut bytes: Vec<u8>) -> Result<()> {
        if let State::Small(start) = &mut self.state {
            if !start.is_empty() {
                start.append(&mut bytes);
                bytes = std::mem::take(start);
            }
            if bytes.len() < PART_BYTES {
                *start = bytes;
                return Ok(());
            }
            self.state = match &self.store.backend {
                Backend::Directory(it) => State::File(it.create(&self.path)?),
                Backend::Bucket(it) => State::Parts(it.begin_parts(&self.path).await?),
            };
        }
        match (&mut self.state, &self.store.backend) {
            (State::File(file), Backend::Directory(it)) => Ok(it.append(&self.path, file, &bytes)?),
            (State::Parts(parts), Backend::Bucket(it)) => it.add_parts(parts, bytes.into()).await,
            _ => unreachable!("the state follows the backend"),
        }
    }

    /// Returns when the whole file is durable.
    pub(crate) async fn finish(self) -> Result<()> {
        let finished = match (self.state, &self.store.backend) {
            (State::Small(bytes), _) => return self.store.put(&self.path, bytes.into()).await,
            (State::File(file), Backend::Directory(it)) => {
                it.sync(&self.path, &file).map_err(Into::into)
            }
            (State::Parts(parts), Backend::Bucket(it)) => it.finish_parts(parts).await,
            _ => unreachable!("the state follows the backend"),
        };
        finished.with_context(|| format!("cannot write {}/{}", self.store, self.path))
    }
}

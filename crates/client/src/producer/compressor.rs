//! Compresses large batches on several cores, while the background task sends the earlier ones.

use std::{num::NonZeroUsize, sync::Arc, thread::available_parallelism};

use quipu_model::{
    ProducerIdentity, RecordBatch, Sequence,
    batch::{BatchBuilder, BatchError, Compression},
};
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    task::spawn_blocking,
};

use super::{ProducerConfig, event::Event};
use crate::{Result, error::Error};

/// A smaller batch is compressed faster than another thread wakes up.
const MIN_BYTES: usize = 32 << 10;

/// The records of a batch that was not sent yet.
#[derive(Debug)]
pub(crate) struct Contents {
    /// It is empty once the compressor has the records.
    pub(crate) builder: BatchBuilder,
    compressed: Option<oneshot::Receiver<Result<RecordBatch, BatchError>>>,
}

impl Contents {
    pub(crate) fn new(builder: BatchBuilder) -> Self {
        Self {
            builder,
            compressed: None,
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.compressed.as_ref().is_none_or(|it| !it.is_empty())
    }

    /// Returns the batch of a producer. The contents must be ready.
    pub(crate) fn finish(
        mut self,
        identity: Option<ProducerIdentity>,
        sequence: Sequence,
    ) -> Result<RecordBatch> {
        let built = match (self.compressed, identity) {
            (None, None) => self.builder.build(),
            (None, Some(it)) => {
                self.builder.set_producer(it.id, it.epoch, sequence);
                self.builder.build()
            }
            (Some(mut compressed), _) => {
                let built = compressed.try_recv().map_err(|_| Error::closed())?;
                built.map(|batch| match identity {
                    Some(it) => batch.with_producer(it.id, it.epoch, sequence),
                    None => batch,
                })
            }
        };
        built.map_err(|it| Error::invalid(format_args!("the batch could not be encoded: {it}")))
    }
}

/// Starts the compressions of one producer.
#[derive(Debug)]
pub(crate) struct Compressor {
    cores: Arc<Semaphore>,
    is_transactional: bool,
    events: mpsc::UnboundedSender<Event>,
}

impl Compressor {
    /// Returns `None` for a producer without compression.
    pub(super) fn new(
        config: &ProducerConfig,
        is_transactional: bool,
        events: &mpsc::UnboundedSender<Event>,
    ) -> Option<Self> {
        (config.compression != Compression::None).then(|| Self {
            cores: Semaphore::new(available_parallelism().map_or(1, NonZeroUsize::get)).into(),
            is_transactional,
            events: events.clone(),
        })
    }

    /// Takes the records of a closed batch, if they are large. An event reports that they are
    /// ready. The work ends early if `contents` is dropped.
    pub(crate) fn start(&self, contents: &mut Contents, pipeline: usize) {
        if contents.builder.len_bytes() < MIN_BYTES {
            return;
        }
        let empty = BatchBuilder::new(Compression::None);
        let mut builder = std::mem::replace(&mut contents.builder, empty);
        if self.is_transactional {
            builder.set_transactional();
        }
        let (mut result, compressed) = oneshot::channel();
        contents.compressed = Some(compressed);
        let (cores, events) = (Arc::clone(&self.cores), self.events.clone());
        tokio::spawn(async move {
            let core = tokio::select! {
                core = cores.acquire_owned() => core,
                () = result.closed() => return,
            };
            spawn_blocking(move || {
                // These fail only if the batch has failed meanwhile, or the producer has ended.
                let _ = result.send(builder.build());
                drop(core);
                let _ = events.send(Event::Compressed { pipeline });
            });
        });
    }
}

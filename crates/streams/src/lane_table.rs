//! The entries that wait for their streams. `lanes` stores them.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use parking_lot::{Mutex, RwLock};
use quipu_metadata::BrokerError;
use quipu_model::{TopicId, batch::BatchBuilder};
use quipu_node::ProducerEpochs;
use quipu_proto::internal::v1::EntryId;
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

pub(crate) type Request = (u32, oneshot::Sender<Result<EntryId, BrokerError>>);

#[derive(Debug, Default)]
pub(crate) struct Lanes {
    pub(crate) open: RwLock<HashMap<TopicId, Arc<Lane>>>,
    pub(crate) producers: ProducerEpochs,
}

#[derive(Debug, Default)]
pub(crate) struct Lane {
    pub(crate) waiting: Mutex<VecDeque<OpenBatch>>,
    pub(crate) has_batch: Notify,
}

#[derive(Debug)]
pub(crate) struct OpenBatch {
    pub(crate) builder: BatchBuilder,
    pub(crate) opened: Instant,
    /// Each request, with the index of its first entry.
    pub(crate) requests: Vec<Request>,
}

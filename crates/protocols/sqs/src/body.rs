//! The memory for the body of a request.

use std::{sync::Arc, time::Duration};

use hyper::body::Incoming;
use quipu_broker::api::{BrokerApi, MAX_TINY_REQUEST_BYTES, MemoryPermit, Session};
use quipu_model::Holder;
use quipu_transport::{ArrivalLimits, ArrivalPermit, BodyError, read_body};
use tokio::time::timeout;

use crate::error::{Code, Result, SqsError};

/// A message is in memory as a parameter, as a record and in a batch.
const BODY_COPIES: usize = 3;
/// How long a body waits for more memory. Incomplete bodies could otherwise block each other.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(2);

/// The memory for bodies whose signature is not verified yet. A signature covers the whole body.
#[derive(Debug)]
pub(crate) struct UnverifiedMemory(Arc<ArrivalLimits>);

impl UnverifiedMemory {
    const TOTAL_BYTES: usize = 32 << 20;
    /// The connection limits bound steps of this size, so small requests always get through.
    const UNCOUNTED_BYTES: usize = 8 << 10;

    pub(crate) fn new(api: &BrokerApi) -> Self {
        Self(Arc::new(ArrivalLimits::new(
            api.arrival_shares(Self::TOTAL_BYTES),
        )))
    }

    /// Reads a body of a holder within a time limit.
    pub(crate) async fn read(
        &self,
        holder: &Holder,
        body: Incoming,
        limit: Duration,
    ) -> Result<(Vec<u8>, Vec<Option<ArrivalPermit>>)> {
        let reserve = |bytes| self.reserve(holder.clone(), bytes);
        read_body(body, limit, reserve, || {
            self.0.is_exceeded_by(holder.clone())
        })
        .await
    }

    async fn reserve(&self, holder: Holder, bytes: usize) -> Result<Option<ArrivalPermit>> {
        if bytes <= Self::UNCOUNTED_BYTES {
            return Ok(None);
        }
        let permit = timeout(MEMORY_TIMEOUT, Arc::clone(&self.0).reserve(holder, bytes)).await;
        permit.map(Some).map_err(|_| busy())
    }
}

pub(crate) fn busy() -> SqsError {
    Code::RequestThrottled.error("the node is busy: retry shortly")
}

/// Takes memory from the budget of producers.
pub(crate) async fn reserve(session: &Session, bytes: usize) -> Result<MemoryPermit> {
    // The connection limit bounds tiny requests, so consumers never wait behind producers.
    if bytes <= MAX_TINY_REQUEST_BYTES {
        return Ok(MemoryPermit::default());
    }
    let memory = session.memory();
    let mut permit = memory.admit_request(bytes).await;
    permit.merge(memory.reserve_for_request(bytes).await?);
    Ok(permit)
}

/// Takes the memory that the node needs to process `bytes` of a body.
pub(crate) async fn reserve_copies(session: &Session, bytes: usize) -> Result<MemoryPermit> {
    timeout(MEMORY_TIMEOUT, reserve(session, BODY_COPIES * bytes))
        .await
        .map_err(|_| busy())?
}

impl From<BodyError> for SqsError {
    fn from(error: BodyError) -> Self {
        let code = match error {
            BodyError::TooLarge => Code::RequestEntityTooLarge,
            BodyError::Incomplete(_) => Code::InvalidParameterValue,
            BodyError::Late => Code::RequestTimeout,
            BodyError::Stalled => Code::RequestThrottled,
        };
        code.error(error.to_string())
    }
}

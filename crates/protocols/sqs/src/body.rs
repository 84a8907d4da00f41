//! Reads the body of a request within a memory budget.

use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use quipu_broker::api::{MAX_TINY_REQUEST_BYTES, MemoryPermit, Session};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

use crate::error::{Code, Result, SqsError, invalid};

/// The maximum size of a body. Escaping can triple the size of a message of 1 MiB.
const MAX_BODY_BYTES: usize = 4 << 20;
/// A message is in memory as a parameter, as a record and in a batch.
const BODY_COPIES: usize = 3;
/// How long a body waits for more memory. Incomplete bodies could otherwise block each other.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(2);

/// The memory for bodies whose signature is not verified yet. A signature covers the whole body.
#[derive(Debug)]
pub(crate) struct UnverifiedMemory(Semaphore);

impl UnverifiedMemory {
    const TOTAL_BYTES: usize = 32 << 20;
    /// The connection limits bound steps of this size, so small requests always get through.
    const UNCOUNTED_BYTES: usize = 8 << 10;

    pub(crate) fn new() -> Self {
        Self(Semaphore::new(Self::TOTAL_BYTES))
    }

    pub(crate) async fn reserve(&self, bytes: usize) -> Result<Option<SemaphorePermit<'_>>> {
        if bytes <= Self::UNCOUNTED_BYTES {
            return Ok(None);
        }
        let permit = timeout(MEMORY_TIMEOUT, self.0.acquire_many(bytes as u32)).await;
        permit.map_err(|_| busy())?.map(Some).map_err(|_| busy())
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

/// Reads a body within a time limit. Returns it with the permits that `reserve` has returned.
pub(crate) async fn read<P, F: Future<Output = Result<P>>>(
    mut body: Incoming,
    limit: Duration,
    reserve: impl Fn(usize) -> F,
) -> Result<(Vec<u8>, Vec<P>)> {
    let too_large = || Code::RequestEntityTooLarge.error("the request exceeds 4 MiB: send less");
    // A chunked body has no declared length.
    let length = body.size_hint().exact().unwrap_or(MAX_BODY_BYTES as u64);
    let length = usize::try_from(length)
        .ok()
        .filter(|it| *it <= MAX_BODY_BYTES)
        .ok_or_else(too_large)?;
    let reading = async {
        let (mut bytes, mut permits) = (Vec::new(), Vec::new());
        while let Some(frame) = body.frame().await {
            let frame =
                frame.map_err(|error| invalid(format!("the body is incomplete: {error}")))?;
            let data = frame.into_data().unwrap_or_default();
            if bytes.len() + data.len() > length {
                return Err(too_large());
            }
            // A client can declare a length and send nothing, so memory is taken as bytes arrive.
            if bytes.len() + data.len() > bytes.capacity() {
                let capacity = (2 * (bytes.len() + data.len())).min(length);
                permits.push(reserve(capacity - bytes.capacity()).await?);
                bytes.reserve_exact(capacity - bytes.len());
            }
            bytes.extend_from_slice(&data);
        }
        Ok((bytes, permits))
    };
    timeout(limit, reading)
        .await
        .map_err(|_| Code::RequestTimeout.error("the body did not arrive in time: retry"))?
}

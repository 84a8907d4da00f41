//! The results of handlers, and how they are encoded and sent.

use std::{collections::VecDeque, io, time::Duration};

use bytes::Bytes;
use quipu_broker::api::{ClientMemory, MemoryPermit};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    time::timeout,
};

use crate::wire::{Writer, messages::response_header::ResponseHeader};

/// The response to a produce request with a few batches fits.
const USUAL_RESPONSE_BYTES: usize = 256;

/// The result of a handler.
#[derive(Debug)]
pub(crate) enum Outcome<R> {
    Response(R),
    /// A response that holds memory of the node until it is sent.
    ResponseWithPermit(R, MemoryPermit),
    /// A response after which the connection is closed.
    LastResponse(R),
    /// The client does not expect a response.
    NoResponse,
    /// Closing the connection is the only way to report the error.
    Close,
}

impl<R> Outcome<R> {
    /// Waits until the node has `bytes` of memory for a response that can be large.
    pub(crate) async fn with_memory(response: R, memory: &ClientMemory, bytes: usize) -> Self {
        match memory.reserve_for_response(bytes).await {
            Ok(memory) => Self::ResponseWithPermit(response, memory),
            Err(_) => Self::Close,
        }
    }
}

impl<R> From<R> for Outcome<R> {
    fn from(response: R) -> Self {
        Self::Response(response)
    }
}

/// An encoded [`Outcome`].
#[derive(Debug, Default)]
pub(crate) struct Reply {
    /// Empty if there is no response.
    pub(crate) parts: Vec<Bytes>,
    /// Holds memory of the node until the response is sent.
    pub(crate) memory: Option<MemoryPermit>,
    /// Whether the connection must be closed afterwards.
    pub(crate) is_last: bool,
}

impl Reply {
    /// Closes the connection without a response.
    pub(crate) fn close() -> Self {
        Self {
            is_last: true,
            ..Self::default()
        }
    }
}

/// The parts of a request that determine the encoding of its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseFormat {
    pub(crate) version: i16,
    pub(crate) header_version: i16,
    pub(crate) correlation_id: i32,
}

impl ResponseFormat {
    /// Encodes the result of a handler.
    pub(crate) fn reply<R>(self, outcome: Outcome<R>, encode: fn(&R, &mut Writer, i16)) -> Reply {
        let (response, memory, is_last) = match outcome {
            Outcome::Response(response) => (response, None, false),
            Outcome::ResponseWithPermit(response, memory) => (response, Some(memory), false),
            Outcome::LastResponse(response) => (response, None, true),
            Outcome::NoResponse => return Reply::default(),
            Outcome::Close => return Reply::close(),
        };
        let mut writer = Writer::with_capacity(USUAL_RESPONSE_BYTES);
        let header = ResponseHeader {
            correlation_id: self.correlation_id,
        };
        header.encode(&mut writer, self.header_version);
        encode(&response, &mut writer, self.version);
        Reply {
            parts: writer.into_frame(),
            memory,
            is_last,
        }
    }
}

/// Writes and flushes all parts. Fails if the client accepts no data for `write_timeout`.
pub(crate) async fn write_all(
    write: &mut (impl AsyncWrite + Unpin),
    mut parts: VecDeque<Bytes>,
    write_timeout: Duration,
) -> io::Result<()> {
    /// The maximum number of slices in one system call.
    const MAX_SLICES: usize = 64;
    while !parts.is_empty() {
        let slices: Vec<io::IoSlice<'_>> = parts
            .iter()
            .take(MAX_SLICES)
            .map(|part| io::IoSlice::new(part))
            .collect();
        let written = timeout(write_timeout, write.write_vectored(&slices)).await;
        let mut written = written.map_err(|_| io::ErrorKind::TimedOut)??;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        while let Some(part) = parts.front_mut() {
            let taken = written.min(part.len());
            let _ = part.split_to(taken);
            written -= taken;
            if !part.is_empty() {
                break;
            }
            parts.pop_front();
        }
    }
    // A TLS stream accepts bytes before it has sent them.
    timeout(write_timeout, write.flush()).await?
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::BufWriter;

    use super::write_all;

    #[tokio::test]
    async fn responses_do_not_stay_in_a_buffer() {
        let mut stream = BufWriter::new(Vec::new());
        let parts = ["ab".into(), "c".into()].into();
        write_all(&mut stream, parts, Duration::from_secs(60))
            .await
            .unwrap();
        assert_eq!(stream.get_ref(), b"abc");
    }
}

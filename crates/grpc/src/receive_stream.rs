//! The stream of a queue member: credit comes in, and messages go out.

use futures::{Stream, stream};
use quipu_broker::{
    BrokerError,
    api::{MemoryPermit, QueueReceiver, Session},
};
use quipu_proto::v1::{ReceiveRequest, ReceiveResponse};
use tonic::{Status, Streaming};

use crate::convert::invalid_request_error;

/// Returns the responses of a stream. Messages are locked only when the connection has capacity for
/// them.
pub(crate) fn serve(
    session: Session,
    requests: Streaming<ReceiveRequest>,
) -> impl Stream<Item = Result<ReceiveResponse, Status>> + Send + 'static {
    let member = Member {
        session,
        requests,
        receiver: None,
        credit: 0,
        memory: None,
    };
    stream::try_unfold(member, |mut member| async {
        Ok(member.next().await?.map(|response| (response, member)))
    })
}

struct Member {
    session: Session,
    requests: Streaming<ReceiveRequest>,
    /// `None` until the first request has arrived.
    receiver: Option<QueueReceiver>,
    credit: u32,
    /// The memory of the last response.
    memory: Option<MemoryPermit>,
}

impl Member {
    /// Returns the next response, or `None` after the client has closed its side of the stream.
    async fn next(&mut self) -> Result<Option<ReceiveResponse>, Status> {
        drop(self.memory.take());
        loop {
            let ready = async {
                let receiver = self.receiver.as_mut()?;
                receiver.ready().await;
                Some(receiver)
            };
            let request = tokio::select! {
                biased;
                () = self.session.stopping() => return Err(BrokerError::shutting_down().into()),
                request = self.requests.message() => request?,
                Some(receiver) = ready, if self.credit > 0 => {
                    let taken = receiver.take(self.credit).await?;
                    if taken.messages.is_empty() {
                        continue;
                    }
                    self.credit = self.credit.saturating_sub(taken.messages.len() as u32);
                    self.memory = taken.memory;
                    let messages = taken.messages.into_iter().map(Into::into).collect();
                    return Ok(Some(ReceiveResponse { messages }));
                }
            };
            let Some(request) = request else {
                return Ok(None);
            };
            self.credit = self.credit.saturating_add(request.credit);
            if self.receiver.is_none() {
                let member = request.member.ok_or_else(|| {
                    invalid_request_error("the first request of the stream must name the member")
                })?;
                self.receiver = Some(self.session.queues().queue_receiver(member.try_into()?)?);
                return Ok(Some(ReceiveResponse::default()));
            }
        }
    }
}

//! The stream of a queue member: credit and settlements come in, and messages go out.

use futures::{FutureExt, Stream, future::try_join, stream};
use quipu_broker::{
    BrokerError,
    api::{MemberId, MemoryPermit, QueueMember, QueueName, QueueReceiver, Session, Taken},
};
use quipu_proto::v1::{ReceiveRequest, ReceiveResponse};
use tonic::{Status, Streaming};

use crate::{convert::invalid_request_error, settlements::settle};

/// Returns the responses of a stream. Messages are locked only when the connection has capacity for
/// them.
pub(crate) fn serve(
    session: Session,
    requests: Streaming<ReceiveRequest>,
) -> impl Stream<Item = Result<ReceiveResponse, Status>> + Send + 'static {
    let stream = ReceiveStream {
        session,
        requests,
        member: None,
        credit: 0,
        memory: None,
    };
    stream::try_unfold(stream, |mut stream| async {
        Ok(stream.next().await?.map(|response| (response, stream)))
    })
}

struct ReceiveStream {
    session: Session,
    requests: Streaming<ReceiveRequest>,
    /// `None` until the first request has arrived.
    member: Option<Member>,
    credit: u32,
    /// The memory of the last response.
    memory: Option<MemoryPermit>,
}

struct Member {
    queue: QueueName,
    id: MemberId,
    receiver: QueueReceiver,
}

impl ReceiveStream {
    /// Returns the next response, or `None` after the client has closed its side of the stream.
    async fn next(&mut self) -> Result<Option<ReceiveResponse>, Status> {
        drop(self.memory.take());
        loop {
            let ready = async {
                let receiver = &mut self.member.as_mut()?.receiver;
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
                    return Ok(Some(self.deliver(taken)));
                }
            };
            let Some(request) = request else {
                return Ok(None);
            };
            self.credit = self.credit.saturating_add(request.credit);
            let Some(member) = &mut self.member else {
                return Ok(Some(self.join(request)?));
            };
            if request.settlements.is_empty() {
                continue;
            }
            let Member {
                queue,
                id,
                receiver,
            } = member;
            let settling = settle(&self.session, queue, id, request.settlements);
            let taking = async {
                // The confirmation does not wait for messages.
                match self.credit > 0 && receiver.ready().now_or_never().is_some() {
                    true => receiver.take(self.credit).await,
                    false => Ok(Taken::default()),
                }
            };
            // Both reach the coordinator before it writes, so they share one commit.
            let (settled, taken) = Box::pin(try_join(settling, taking)).await?;
            return Ok(Some(ReceiveResponse {
                settled: Some(settled),
                ..self.deliver(taken)
            }));
        }
    }

    fn join(&mut self, first: ReceiveRequest) -> Result<ReceiveResponse, BrokerError> {
        let member = first.member.filter(|_| first.settlements.is_empty());
        let member: QueueMember = member
            .ok_or_else(|| {
                invalid_request_error(
                    "the first request of the stream must name the member, and have no settlements",
                )
            })?
            .try_into()?;
        self.member = Some(Member {
            queue: member.queue.clone(),
            id: member.id.clone(),
            receiver: self.session.queues().queue_receiver(member)?,
        });
        Ok(ReceiveResponse {
            accepts_settlements: true,
            ..ReceiveResponse::default()
        })
    }

    fn deliver(&mut self, taken: Taken) -> ReceiveResponse {
        self.credit = self.credit.saturating_sub(taken.messages.len() as u32);
        self.memory = taken.memory;
        ReceiveResponse {
            messages: taken.messages.into_iter().map(Into::into).collect(),
            ..ReceiveResponse::default()
        }
    }
}

//! The service `quipu.v1.DeadLetters`. It is apart from the queues, because its requests can have
//! the largest records.

use quipu_model::PartitionId;
use quipu_proto::v1::{RedriveRequest, RedriveResponse, dead_letters_server::DeadLetters};
use tonic::{Request, Response, Status};

use crate::session::accept;

#[derive(Clone, Debug)]
pub(crate) struct DeadLettersService;

impl DeadLetters for DeadLettersService {
    async fn redrive(
        &self,
        request: Request<RedriveRequest>,
    ) -> Result<Response<RedriveResponse>, Status> {
        let (session, request) = accept(request)?;
        let queue = request.queue.unwrap_or_default().try_into()?;
        let partition = PartitionId::new(request.partition);
        let letters = Vec::from_iter(request.letters.into_iter().map(Into::into));
        let accepted = session
            .queues()
            .redrive(&queue, partition, &letters)
            .await?;
        Ok(Response::new(RedriveResponse { accepted }))
    }
}

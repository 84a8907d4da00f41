//! The redrives of the fake broker. It appends the letters to their topic, where a test finds them.

use quipu_proto::v1::{dead_letters_server::DeadLetters, produce_request::Payload};

use super::*;

impl DeadLetters for Services {
    async fn redrive(
        &self,
        request: Request<RedriveRequest>,
    ) -> Result<Response<RedriveResponse>, Status> {
        let (request, mut accepted) = (request.into_inner(), Vec::new());
        for record in request.letters.into_iter().filter_map(|it| it.record) {
            let headers = Vec::from_iter(
                record
                    .headers
                    .iter()
                    .filter(|it| it.key != quipu_model::headers::MOVED)
                    .map(|it| (&*it.key, it.value.as_deref())),
            );
            let mut batch = quipu_model::batch::BatchBuilder::new(quipu_client::Compression::None);
            let time = quipu_client::TimestampMs::new(1);
            batch.append(
                time,
                record.key.as_deref(),
                record.value.as_deref(),
                &headers,
            );
            let append = ProduceRequest {
                topic: TOPIC.to_owned(),
                payload: Some(Payload::Batch(batch.build().unwrap().into_bytes())),
                ..ProduceRequest::default()
            };
            match self.0.produce_one(append).await.unwrap().unwrap().error {
                None => accepted.push(true),
                Some(error) if accepted.is_empty() => {
                    return Err(status(error.reason(), error.retryable));
                }
                Some(_) => break,
            }
        }
        Ok(Response::new(RedriveResponse { accepted }))
    }
}

//! The log service of the fake broker.

use quipu_proto::v1::{list_offsets_request::At, log_server::Log};

use super::*;

impl Log for Services {
    type ProduceStreamStream = ResponseStream<ProduceResponse>;
    type FetchStreamStream = ResponseStream<FetchResponse>;

    async fn produce_stream(
        &self,
        request: Request<Streaming<ProduceRequest>>,
    ) -> Result<Response<Self::ProduceStreamStream>, Status> {
        let broker = Arc::clone(&self.0);
        let mut requests = request.into_inner();
        let (answers, outgoing) = mpsc::channel(1024);
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let answer = match broker.produce_one(request).await {
                    Some(Some(answer)) => Ok(answer),
                    Some(None) => continue,
                    None => Err(Status::unavailable("scripted: the stream breaks")),
                };
                let broken = answer.is_err();
                if answers.send(answer).await.is_err() || broken {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }

    async fn produce(
        &self,
        request: Request<ProduceRequest>,
    ) -> Result<Response<ProduceResponse>, Status> {
        match self.0.produce_one(request.into_inner()).await {
            Some(Some(answer)) => match answer.error {
                Some(error) => Err(status(error.reason(), error.retryable)),
                None => Ok(Response::new(answer)),
            },
            Some(None) => std::future::pending().await,
            None => Err(Status::unavailable("scripted: the connection breaks")),
        }
    }

    async fn fetch_stream(
        &self,
        request: Request<FetchStreamRequest>,
    ) -> Result<Response<Self::FetchStreamStream>, Status> {
        let broker = Arc::clone(&self.0);
        broker.respond_or_fail().await?;
        let mut request = request.into_inner();
        broker.check_topic(&request.topic)?;
        broker.state.lock().fetches += 1;
        let (answers, outgoing) = mpsc::channel(1);
        tokio::spawn(async move {
            let mut end = broker.end.subscribe();
            while request.end_offset.is_none_or(|end| request.offset < end) {
                end.borrow_and_update();
                let answer = match broker.read(&request) {
                    Ok((batches, next)) => {
                        if next == request.offset {
                            if end.changed().await.is_err() {
                                return;
                            }
                            continue;
                        }
                        request.offset = next;
                        let mut state = broker.state.lock();
                        state.sent_bytes += batches.len();
                        FetchResponse {
                            batches,
                            high_watermark: state.partition(&request.topic, request.partition).end,
                            throttle_time_ms: broker.throttle_fetches.load(Ordering::Relaxed),
                            ..FetchResponse::default()
                        }
                    }
                    Err(error) => FetchResponse {
                        error: Some(error),
                        ..FetchResponse::default()
                    },
                };
                let failed = answer.error.is_some();
                if answers.send(Ok(answer)).await.is_err() || failed || request.single_message {
                    return;
                }
            }
        });
        let mut response = Response::new(Box::pin(ReceiverStream::new(outgoing)) as _);
        let id = self.0.state.lock().topic_id.to_string();
        response
            .metadata_mut()
            .insert("quipu-topic-id", id.parse().unwrap());
        Ok(response)
    }

    async fn fetch(
        &self,
        request: Request<FetchRequest>,
    ) -> Result<Response<FetchResponse>, Status> {
        let request = request.into_inner();
        let read = self.0.read(&FetchStreamRequest {
            topic: request.topic,
            partition: request.partition,
            offset: request.offset,
            ..FetchStreamRequest::default()
        });
        let (batches, _) = read.map_err(|error| status(error.reason(), error.retryable))?;
        Ok(Response::new(FetchResponse {
            batches,
            ..FetchResponse::default()
        }))
    }

    async fn fetch_records(
        &self,
        _: Request<FetchRequest>,
    ) -> Result<Response<FetchRecordsResponse>, Status> {
        Err(Status::unimplemented("clients send a streaming request"))
    }

    async fn list_offsets(
        &self,
        request: Request<ListOffsetsRequest>,
    ) -> Result<Response<ListOffsetsResponse>, Status> {
        let request = request.into_inner();
        self.0.check_connection()?;
        self.0.check_topic(&request.topic)?;
        let mut state = self.0.state.lock();
        let partition = state.partition(&request.topic, request.partition);
        let offset = match request.at {
            Some(At::Earliest(_)) => partition.start,
            _ => partition.end,
        };
        Ok(Response::new(ListOffsetsResponse {
            offset,
            ..Default::default()
        }))
    }

    async fn init_producer_id(
        &self,
        _: Request<InitProducerIdRequest>,
    ) -> Result<Response<InitProducerIdResponse>, Status> {
        self.0.respond_or_fail().await?;
        let mut state = self.0.state.lock();
        state.next_producer += 1;
        Ok(Response::new(InitProducerIdResponse {
            producer_id: state.next_producer,
            producer_epoch: 0,
        }))
    }
}

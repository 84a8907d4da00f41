//! The queue service of the fake broker, limited to one queue of `TOPIC`.

use parking_lot::{MappedMutexGuard, MutexGuard};
use quipu_proto::v1::queue_server::Queue;
use tokio::time::sleep_until;

use super::{queue::FakeQueue, *};

type Reply<T> = Result<Response<T>, Status>;

impl Broker {
    pub fn queue(&self) -> MappedMutexGuard<'_, FakeQueue> {
        MutexGuard::map(self.state.lock(), |state| &mut state.queue)
    }

    fn current_queue(&self) -> Result<MappedMutexGuard<'_, FakeQueue>, Status> {
        self.check_topic(TOPIC)?;
        let queue = MutexGuard::try_map(self.state.lock(), |state| {
            state.queue.settings.as_ref()?;
            state.queue.advance(&state.topics[TOPIC]);
            Some(&mut state.queue)
        });
        queue.map_err(|_| status(ErrorReason::UnknownGroup, false))
    }

    async fn stream_messages(
        &self,
        mut requests: Streaming<ReceiveRequest>,
        responses: &mpsc::Sender<Result<ReceiveResponse, Status>>,
    ) -> Result<(), Status> {
        let first = requests.message().await?.unwrap();
        let lock = Duration::from_millis(first.member.unwrap().lock_ms.unwrap_or(30_000));
        let (mut credit, mut changes) = (first.credit as usize, self.end.subscribe());
        drop(self.current_queue()?);
        let _ = responses.send(Ok(ReceiveResponse::default())).await;
        loop {
            self.check_connection()?;
            let messages = self.current_queue()?.take(credit, lock);
            credit -= messages.len();
            if !messages.is_empty() {
                let _ = responses
                    .send(Ok(ReceiveResponse {
                        messages,
                        ..Default::default()
                    }))
                    .await;
            }
            let timer = self.queue().next_timer();
            tokio::select! {
                biased;
                request = requests.message() => match request? {
                    Some(request) => credit += request.credit as usize,
                    None => return Ok(()),
                },
                _ = changes.changed() => {}
                () = sleep_until(timer) => {}
            }
        }
    }
}

impl Queue for Services {
    type ReceiveStream = ResponseStream<ReceiveResponse>;

    async fn create_queue(
        &self,
        request: Request<CreateQueueRequest>,
    ) -> Reply<CreateQueueResponse> {
        self.0
            .queue()
            .settings
            .get_or_insert_default()
            .extend(request.into_inner().settings);
        Ok(Response::new(CreateQueueResponse {}))
    }

    async fn list_queues(&self, _: Request<ListQueuesRequest>) -> Reply<ListQueuesResponse> {
        Ok(Response::new(ListQueuesResponse::default()))
    }

    async fn describe_queue(&self, _: Request<QueueName>) -> Reply<QueueDescription> {
        let settings = self.0.current_queue()?.settings.clone().unwrap();
        Ok(Response::new(QueueDescription {
            settings,
            ..QueueDescription::default()
        }))
    }

    async fn receive(
        &self,
        request: Request<Streaming<ReceiveRequest>>,
    ) -> Reply<Self::ReceiveStream> {
        let broker = Arc::clone(&self.0);
        broker.respond_or_fail().await?;
        let (responses, outgoing) = mpsc::channel(1024);
        tokio::spawn(async move {
            if let Err(status) = broker
                .stream_messages(request.into_inner(), &responses)
                .await
            {
                let _ = responses.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }

    async fn settle(&self, request: Request<SettleRequest>) -> Reply<SettleResponse> {
        self.0.respond_or_fail().await?;
        let mut queue = self.0.current_queue()?;
        queue.settle_requests += 1;
        let settlements = (0..).zip(request.into_inner().settlements);
        let errors = settlements
            .filter_map(|(index, it)| Some((index, queue.settle(it)?)))
            .collect();
        self.0.end.send_modify(|changes| *changes += 1);
        Ok(Response::new(SettleResponse { errors }))
    }

    async fn purge_queue(&self, _: Request<QueueName>) -> Reply<PurgeQueueResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn delete_queue(&self, _: Request<QueueName>) -> Reply<DeleteQueueResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn list_pending(&self, _: Request<ListPendingRequest>) -> Reply<ListPendingResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn claim(&self, _: Request<ClaimRequest>) -> Reply<QueueMessage> {
        Err(Status::unimplemented("not needed"))
    }

    async fn list_finished(&self, _: Request<ListFinishedRequest>) -> Reply<ListFinishedResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn remove_messages(
        &self,
        _: Request<RemoveMessagesRequest>,
    ) -> Reply<RemoveMessagesResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn create_schedule(
        &self,
        _: Request<CreateScheduleRequest>,
    ) -> Reply<CreateScheduleResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn list_schedules(
        &self,
        _: Request<ListSchedulesRequest>,
    ) -> Reply<ListSchedulesResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn list_one_time_schedules(
        &self,
        _: Request<ListOneTimeSchedulesRequest>,
    ) -> Reply<ListOneTimeSchedulesResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn delete_schedule(
        &self,
        _: Request<DeleteScheduleRequest>,
    ) -> Reply<DeleteScheduleResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn create_subscription(
        &self,
        _: Request<CreateSubscriptionRequest>,
    ) -> Reply<CreateSubscriptionResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn list_subscriptions(
        &self,
        _: Request<ListSubscriptionsRequest>,
    ) -> Reply<ListSubscriptionsResponse> {
        Err(Status::unimplemented("not needed"))
    }

    async fn delete_subscription(&self, _: Request<QueueName>) -> Reply<DeleteQueueResponse> {
        Err(Status::unimplemented("not needed"))
    }
}

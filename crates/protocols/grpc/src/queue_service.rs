//! The service `quipu.v1.Queue`.

use futures::{StreamExt, stream::BoxStream};
use quipu_broker::{
    BrokerError,
    api::{
        Cron, GroupId, MemberId, NewQueue, NewSubscription, PublishTime, QueueName, Resource,
        Session, decode_range, decode_record, encode_pending, encode_range, encode_record,
    },
};
use quipu_model::{Offset, PartitionId, TimestampMs, acl::Operation};
use quipu_proto::v1::{self, create_schedule_request::When, queue_server::Queue};
use tonic::{Request, Response, Status, Streaming};

use crate::{
    convert::invalid_request_error,
    receive_stream,
    session::{accept, filtered},
    settlements::settle,
};

type Reply<T> = Result<Response<T>, Status>;

/// Serves the queue API.
#[derive(Clone, Debug)]
pub(crate) struct QueueService;

impl Queue for QueueService {
    async fn create_queue(
        &self,
        request: Request<v1::CreateQueueRequest>,
    ) -> Reply<v1::CreateQueueResponse> {
        let (session, request) = accept(request)?;
        check_settings(&session, &request).await?;
        let (name, new) = new_queue(request)?;
        session.queues().create_queue(&name, new).await?;
        Ok(Response::new(v1::CreateQueueResponse {}))
    }

    async fn list_queues(
        &self,
        request: Request<v1::ListQueuesRequest>,
    ) -> Reply<v1::ListQueuesResponse> {
        let (session, request) = accept(request)?;
        let group = Some(&request.group).filter(|it| !it.is_empty());
        let group = group.map(|it| GroupId::new(it)).transpose();
        let queues = session
            .queues()
            .list_queues(group.map_err(BrokerError::from)?)
            .await?
            .into_iter()
            .map(|(name, length)| v1::QueueDescription {
                queue: Some((&name).into()),
                length: Some(length.into()),
                ..v1::QueueDescription::default()
            });
        filtered(
            &session,
            v1::ListQueuesResponse {
                queues: queues.collect(),
            },
        )
    }

    async fn describe_queue(&self, request: Request<v1::QueueName>) -> Reply<v1::QueueDescription> {
        let (session, name) = accept(request)?;
        let name = QueueName::try_from(name)?;
        session.queues().check_quorums(&name)?;
        let length = session.queues().queue_length(&name).await?;
        let settings = match session.may(Operation::DescribeConfigs, Resource::Group(&name.group)) {
            true => session.share_groups().group_settings(&name.group)?,
            false => Vec::new(),
        };
        filtered(
            &session,
            v1::QueueDescription {
                queue: Some((&name).into()),
                length: Some(length.into()),
                settings: settings
                    .into_iter()
                    .map(|setting| (setting.name.to_owned(), setting.value))
                    .collect(),
            },
        )
    }

    async fn purge_queue(&self, request: Request<v1::QueueName>) -> Reply<v1::PurgeQueueResponse> {
        let (session, name) = accept(request)?;
        session.queues().purge_queue(&name.try_into()?).await?;
        Ok(Response::new(v1::PurgeQueueResponse {}))
    }

    async fn delete_queue(
        &self,
        request: Request<v1::QueueName>,
    ) -> Reply<v1::DeleteQueueResponse> {
        let (session, name) = accept(request)?;
        session.queues().delete_queue(&name.try_into()?).await?;
        Ok(Response::new(v1::DeleteQueueResponse {}))
    }

    type ReceiveStream = BoxStream<'static, Result<v1::ReceiveResponse, Status>>;

    async fn receive(
        &self,
        request: Request<Streaming<v1::ReceiveRequest>>,
    ) -> Reply<Self::ReceiveStream> {
        let (session, requests) = accept(request)?;
        Ok(Response::new(
            receive_stream::serve(session, requests).boxed(),
        ))
    }

    async fn settle(&self, request: Request<v1::SettleRequest>) -> Reply<v1::SettleResponse> {
        let (session, request) = accept(request)?;
        let queue = request.queue.unwrap_or_default().try_into()?;
        let member = MemberId::new(&request.member_id).map_err(BrokerError::from)?;
        let settled = settle(&session, &queue, &member, request.settlements).await?;
        Ok(Response::new(settled))
    }

    async fn list_pending(
        &self,
        request: Request<v1::ListPendingRequest>,
    ) -> Reply<v1::ListPendingResponse> {
        let (session, request) = accept(request)?;
        let queue = request.queue.unwrap_or_default().try_into()?;
        let pending = session
            .queues()
            .list_pending(
                &queue,
                PartitionId::new(request.partition),
                Offset::new(request.from_offset),
            )
            .await?;
        Ok(Response::new(v1::ListPendingResponse {
            ranges: pending.into_iter().map(encode_pending).collect(),
        }))
    }

    async fn claim(&self, request: Request<v1::ClaimRequest>) -> Reply<v1::QueueMessage> {
        let (session, request) = accept(request)?;
        let member = request.member.unwrap_or_default().try_into()?;
        let message = session
            .queues()
            .claim(
                &member,
                PartitionId::new(request.partition),
                Offset::new(request.offset),
            )
            .await?;
        Ok(Response::new(message.into()))
    }

    async fn list_finished(
        &self,
        request: Request<v1::ListFinishedRequest>,
    ) -> Reply<v1::ListFinishedResponse> {
        let (session, request) = accept(request)?;
        let queue = request.queue.unwrap_or_default().try_into()?;
        let partition = PartitionId::new(request.partition);
        let ranges = session.queues().list_finished(&queue, partition).await?;
        Ok(Response::new(v1::ListFinishedResponse {
            ranges: ranges.into_iter().map(encode_range).collect(),
        }))
    }

    async fn remove_messages(
        &self,
        request: Request<v1::RemoveMessagesRequest>,
    ) -> Reply<v1::RemoveMessagesResponse> {
        let (session, request) = accept(request)?;
        let queue = request.queue.unwrap_or_default().try_into()?;
        let partition = PartitionId::new(request.partition);
        let ranges: Vec<_> = request.ranges.into_iter().map(decode_range).collect();
        let removed = session
            .queues()
            .remove_messages(&queue, partition, &ranges)
            .await?;
        Ok(Response::new(v1::RemoveMessagesResponse { removed }))
    }

    async fn create_schedule(
        &self,
        request: Request<v1::CreateScheduleRequest>,
    ) -> Reply<v1::CreateScheduleResponse> {
        let (session, request) = accept(request)?;
        session.check(Operation::Write, Resource::Topic(&request.topic))?;
        let time = match request
            .when
            .ok_or_else(|| invalid_request_error("the schedule has no time: set at_ms or cron"))?
        {
            When::AtMs(at) => PublishTime::At(TimestampMs::new(at)),
            When::Cron(v1::Cron { name, expression }) => {
                PublishTime::Cron(Cron { name, expression })
            }
        };
        let record = decode_record(request.record.unwrap_or_default(), Offset::ZERO);
        let id = session
            .queues()
            .create_schedule(&request.topic, record, time)
            .await?;
        Ok(Response::new(v1::CreateScheduleResponse { id }))
    }

    async fn list_schedules(
        &self,
        request: Request<v1::ListSchedulesRequest>,
    ) -> Reply<v1::ListSchedulesResponse> {
        let (session, request) = accept(request)?;
        let schedules = session
            .queues()
            .list_schedules(&request.topic)
            .await?
            .into_iter();
        let schedules = schedules.map(|Cron { name, expression }| v1::Cron { name, expression });
        Ok(Response::new(v1::ListSchedulesResponse {
            schedules: schedules.collect(),
        }))
    }

    async fn list_one_time_schedules(
        &self,
        request: Request<v1::ListOneTimeSchedulesRequest>,
    ) -> Reply<v1::ListOneTimeSchedulesResponse> {
        let (session, request) = accept(request)?;
        let after = Some(request.after_id.as_str()).filter(|it| !it.is_empty());
        let listing = session
            .queues()
            .list_one_time_schedules(&request.topic, after);
        let schedules = listing.await?.into_iter().map(|it| v1::OneTimeSchedule {
            id: it.id,
            at_ms: it.at.get(),
            record: it.record.map(encode_record),
        });
        Ok(Response::new(v1::ListOneTimeSchedulesResponse {
            schedules: schedules.collect(),
        }))
    }

    async fn delete_schedule(
        &self,
        request: Request<v1::DeleteScheduleRequest>,
    ) -> Reply<v1::DeleteScheduleResponse> {
        let (session, request) = accept(request)?;
        let deleted = session
            .queues()
            .delete_schedule(&request.topic, &request.name)
            .await?;
        Ok(Response::new(v1::DeleteScheduleResponse { deleted }))
    }

    async fn create_subscription(
        &self,
        request: Request<v1::CreateSubscriptionRequest>,
    ) -> Reply<v1::CreateSubscriptionResponse> {
        let (session, request) = accept(request)?;
        let queue = request.queue.unwrap_or_default();
        session.check(Operation::Alter, Resource::Cluster)?;
        check_settings(&session, &queue).await?;
        let (name, queue) = new_queue(queue)?;
        let new = NewSubscription {
            queue,
            url: request.url,
            secret: request.secret.map(Into::into),
            replaces: request.replace,
        };
        session
            .subscriptions()
            .create_subscription(&name, new)
            .await?;
        Ok(Response::new(v1::CreateSubscriptionResponse {}))
    }

    async fn list_subscriptions(
        &self,
        request: Request<v1::ListSubscriptionsRequest>,
    ) -> Reply<v1::ListSubscriptionsResponse> {
        let (session, _) = accept(request)?;
        let mut response = v1::ListSubscriptionsResponse::default();
        for (name, (url, is_disabled)) in session.subscriptions().list_subscriptions()? {
            response
                .disabled
                .extend(is_disabled.then(|| (&name).into()));
            let queue = Some((&name).into());
            response.subscriptions.push(v1::Subscription { queue, url });
        }
        filtered(&session, response)
    }

    async fn delete_subscription(
        &self,
        request: Request<v1::QueueName>,
    ) -> Reply<v1::DeleteQueueResponse> {
        let (session, name) = accept(request)?;
        session
            .subscriptions()
            .delete_subscription(&name.try_into()?)
            .await?;
        Ok(Response::new(v1::DeleteQueueResponse {}))
    }
}

/// Fails if new settings would discard messages that a queue of the group has.
async fn check_settings(
    session: &Session,
    request: &v1::CreateQueueRequest,
) -> Result<(), BrokerError> {
    if request.keep_existing_settings || request.settings.is_empty() {
        return Ok(());
    }
    let change = v1::change::Kind::AlterQueue(v1::AlterQueue {
        queue: request.queue.clone(),
        set: request.settings.clone(),
    });
    session.plans().require_harmless(change).await
}

fn new_queue(request: v1::CreateQueueRequest) -> Result<(QueueName, NewQueue), BrokerError> {
    let starts = request.start_offsets.into_iter();
    let new = NewQueue {
        partitions: Some(request.partitions).filter(|partitions| *partitions > 0),
        settings: request.settings,
        keep_existing_settings: request.keep_existing_settings,
        start_offsets: starts
            .map(|(partition, offset)| (PartitionId::new(partition), Offset::new(offset)))
            .collect(),
        ..NewQueue::default()
    };
    Ok((request.queue.unwrap_or_default().try_into()?, new))
}

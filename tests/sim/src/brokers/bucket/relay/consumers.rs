//! Creates and deletes the groups and queues of the consumers.

use bytes::Bytes;
use quipu_broker::{
    Reason,
    api::{
        CommittedOffset, CommittedPosition, Committer, GroupId, NewQueue, QueueName, Session,
        TransactionalProducer,
        redis::{CreateGroup, DestroyGroup, EntryId, FindGroup, StreamPlace, StreamRequest},
    },
};
use quipu_model::{NodeId, Offset};

use super::{
    Consumer, Kind,
    topics::{EVENTS, failure},
};
use crate::brokers::{
    bucket::pending,
    client::{Client, Result},
};

impl Consumer {
    pub(super) fn queue(self) -> Result<QueueName> {
        QueueName::new(self.input.log().topic, self.name)
    }

    /// Succeeds also if the consumer exists.
    pub(super) async fn create(self, client: &mut Client) -> Result<()> {
        match self.kind {
            Kind::Copier | Kind::Group => self.commit(client, Offset::ZERO, None).await,
            Kind::Queue => {
                let settings = [
                    ("share.auto.offset.reset", "earliest"),
                    ("share.delivery.count.limit", "-1"),
                ];
                let new = NewQueue {
                    settings: settings.map(|it| (it.0.to_owned(), it.1.to_owned())).into(),
                    ..NewQueue::default()
                };
                let (node, queue) = (client.any_node(), self.queue()?);
                let create = async move |it: Session| it.queues().create_queue(&queue, new).await;
                client.on(node, create).await
            }
            Kind::StreamGroup => {
                let place = StreamPlace {
                    last_id: Some(EntryId::default()),
                    entries_read: None,
                };
                self.in_stream(client, CreateGroup(place)).await.map(drop)
            }
        }
    }

    /// Succeeds also if the consumer is gone.
    pub(super) async fn delete(self, client: &mut Client) -> Result<()> {
        let deleted = match self.kind {
            Kind::Copier | Kind::Group => {
                let (group, node) = self.coordinator(client).await?;
                let delete = async move |it: Session| Ok(it.groups().delete_group(group).await?);
                client.on(node, delete).await
            }
            Kind::Queue => {
                let (node, queue) = (client.any_node(), self.queue()?);
                let delete = async move |it: Session| it.queues().delete_queue(&queue).await;
                client.on(node, delete).await
            }
            Kind::StreamGroup => self.in_stream(client, DestroyGroup).await,
        };
        is_known(deleted).map(drop)
    }

    pub(super) async fn exists(self, client: &mut Client) -> Result<bool> {
        match self.kind {
            Kind::Copier | Kind::Group => Ok(self.position(client).await?.is_some()),
            Kind::Queue => {
                let (node, queue) = (client.any_node(), self.queue()?);
                let find = async move |it: Session| {
                    it.queues().catch_up().await?;
                    it.queues().queue_length(&queue).await
                };
                is_known(client.on(node, find).await)
            }
            Kind::StreamGroup => is_known(self.in_stream(client, FindGroup).await),
        }
    }

    pub(super) async fn in_stream<O: StreamRequest>(
        self,
        client: &mut Client,
        operation: O,
    ) -> Result<O::Reply> {
        let (node, names) = (client.any_node(), (self.name.into(), Bytes::from("one")));
        let call = async move |it: Session| {
            let calling = it.redis().call_in_group(EVENTS, names, operation, false);
            calling.await.map_err(failure)
        };
        client.on(node, call).await
    }

    async fn coordinator(self, client: &mut Client) -> Result<(GroupId, NodeId)> {
        let (node, group) = (client.any_node(), GroupId::new(self.name)?);
        let coordinator = client.session(node)?;
        let coordinator = coordinator.groups().find_coordinator(&group).await?;
        Ok((group, coordinator))
    }

    /// Returns the committed offset once no transaction can change it.
    pub(super) async fn position(self, client: &mut Client) -> Result<Option<Offset>> {
        let (group, node) = self.coordinator(client).await?;
        let fetch =
            async move |it: Session| Ok(it.groups().fetch_offsets(group, None, None).await?);
        let fetched = client.on(node, fetch).await?;
        if !fetched.unstable.is_empty() {
            return pending("a transaction has offsets".to_owned());
        }
        Ok(fetched
            .committed
            .first()
            .and_then(|it| match it.1.position {
                CommittedPosition::At(offset) => Some(offset),
                CommittedPosition::ClientDefined(_) => None,
            }))
    }

    pub(super) async fn commit(
        self,
        client: &mut Client,
        offset: Offset,
        producer: Option<TransactionalProducer>,
    ) -> Result<()> {
        let (group, node) = self.coordinator(client).await?;
        let commit = async move |it: Session| {
            let offset = CommittedOffset {
                position: CommittedPosition::At(offset),
                leader_epoch: None,
                metadata: Box::default(),
                committed_at: it.now(),
            };
            let offsets = vec![(it.partition_key(self.input.log().topic, 0)?, offset)];
            let (groups, committer) = (it.groups(), Committer::NonMember);
            let committing = match &producer {
                Some(it) => groups.commit_offsets_in_transaction(it, group, committer, offsets),
                None => groups.commit_offsets(group, committer, offsets),
            };
            let rejected = committing.await?.pop();
            rejected.map_or(Ok(()), |it| Err(it.1.into()))
        };
        client.on(node, commit).await
    }
}

fn is_known<T>(result: Result<T>) -> Result<bool> {
    match result {
        Err(error) if error.reason == Reason::UnknownGroup => Ok(false),
        result => result.map(|_| true),
    }
}

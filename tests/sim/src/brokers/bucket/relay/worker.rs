//! Takes items, writes their output, and settles them.

use std::time::Duration;

use quipu_broker::api::{
    MemberId, OffsetQuery, QueueMember, Session, SettleAction, Settlement, TransactionVersion,
    TransactionalProducer,
    redis::{Acknowledge, ClaimIdle, ClaimTerms, ReadNew},
};
use quipu_model::{
    Decision, Isolation, Offset, Sequence, TransactionalId,
    batch::{BatchBuilder, Compression, split_batches},
};

use super::{
    Consumer, Input, Kind, Relay,
    topics::{INVOICES, PAGE, item_of, output, send_receipt},
};
use crate::{
    brokers::{
        bucket::{pending, readers::request, writers::append},
        client::{Client, Result, number},
        transactions::coordinator,
    },
    trace::note,
};

const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(20);
const LOCK_DURATION: Duration = Duration::from_secs(3);

/// The worker of one life.
pub(super) struct Worker {
    relay: Relay,
    consumer: Consumer,
    life: usize,
    member: MemberId,
    /// `None` after an error, so that the next producer ends the transaction.
    producer: Option<TransactionalProducer>,
    /// The items whose offsets may be committed.
    unsettled: Vec<(Offset, usize)>,
}

impl Worker {
    pub(super) fn new(relay: &Relay, consumer: Consumer) -> Self {
        Self {
            life: relay.account().life(consumer).number,
            relay: relay.clone(),
            consumer,
            member: MemberId::generate(consumer.name),
            producer: None,
            unsettled: Vec::new(),
        }
    }

    pub(super) async fn work(&mut self, client: &mut Client) -> Result<()> {
        match self.consumer.kind {
            Kind::Copier => self.copy(client).await,
            Kind::Group => self.work_in_group(client).await,
            Kind::Queue => self.work_in_queue(client).await,
            Kind::StreamGroup => self.work_in_stream(client).await,
        }
    }

    fn receive(&self, client: &Client, items: &[usize]) {
        let check = self.relay.account().check_delivery(self.consumer, items);
        client.cluster.invariants.note(check);
    }

    /// Reads from the committed offset. Returns the items, and the offset after them.
    async fn poll(&mut self, client: &mut Client) -> Result<Option<(Vec<usize>, Offset)>> {
        let (consumer, log) = (self.consumer, self.consumer.input.log());
        let Some(mut position) = consumer.position(client).await? else {
            return pending("the group has no offset".to_owned());
        };
        let settled = self.unsettled.drain(..).filter(|it| it.0 < position);
        self.relay
            .account()
            .settle(consumer, settled.map(|it| it.1));
        let (leader, isolation) = (
            client.leader(log.topic, log.partition).await?,
            Isolation::ReadCommitted,
        );
        if consumer.input == Input::Drafts {
            if client.rng.per_mille(150) {
                let delete = async move |it: Session| {
                    it.records()
                        .delete_records(log.topic, log.partition, Some(position))
                        .await
                };
                client.on(leader, delete).await?;
            }
            let start = log.look_up(client, OffsetQuery::Earliest, isolation);
            position = position.max(start.await?.offset);
        }
        let fetch = request(log.topic, log, position, isolation);
        let fetch = async move |it: Session| it.records().fetch(fetch).await;
        let fetched = client.on(leader, fetch).await?;
        for batch in split_batches(fetched.batches.clone()) {
            for record in batch?.records()? {
                let record = record?;
                let item = number(&record).filter(|_| record.offset >= position);
                self.unsettled.extend(item.map(|it| (record.offset, it)));
            }
        }
        let items: Vec<_> = self.unsettled.iter().map(|it| it.1).collect();
        let (name, end) = (consumer.name, fetched.next_offset);
        note!(
            client.cluster.trace,
            "{name} reads {items:?} from {position} to {end}"
        );
        self.receive(client, &items);
        Ok((fetched.next_offset > position).then_some((items, fetched.next_offset)))
    }

    async fn work_in_group(&mut self, client: &mut Client) -> Result<()> {
        let Some((items, end)) = self.poll(client).await? else {
            return Ok(());
        };
        send_receipt(client, self.life, &items).await?;
        self.consumer.commit(client, end, None).await
    }

    async fn copy(&mut self, client: &mut Client) -> Result<()> {
        if self.producer.is_none() {
            self.producer = Some(self.begin_epoch(client).await?);
        }
        let Some((items, end)) = self.poll(client).await? else {
            return Ok(());
        };
        let Some(mut producer) = self.producer.take() else {
            return Ok(());
        };
        for (remainder, log) in INVOICES.into_iter().enumerate() {
            let own = items.iter().copied().filter(|it| it % 2 == remainder);
            let (value, identity) = (output(self.life, own), producer.identity);
            let mut batch = BatchBuilder::new(Compression::None);
            let now = client.cluster.true_time();
            batch.append(now, None, Some(value.as_bytes()), &[]);
            batch.set_producer(identity.id, identity.epoch, Sequence::new(0));
            batch.set_transactional();
            append(client, log, batch.build()?, Some(producer.clone())).await?;
            // The transaction can stay open across several restore points.
            match client.rng.within(0..100) {
                0..2 => client.pause(11_000..14_000).await,
                2..20 => client.pause(300..2000).await,
                _ => {}
            }
        }
        let committing = self.consumer.commit(client, end, Some(producer.clone()));
        committing.await?;
        let decision = match client.rng.per_mille(850) {
            true => Decision::Commit,
            false => Decision::Abort,
        };
        let node = coordinator(client, producer.id.clone()).await?;
        let ending = producer.clone();
        let end =
            async move |it: Session| it.transactions().end_transaction(&ending, decision).await;
        producer.identity = client.on(node, end).await?;
        self.producer = Some(producer);
        Ok(())
    }

    async fn begin_epoch(&self, client: &mut Client) -> Result<TransactionalProducer> {
        let id = TransactionalId::new(self.consumer.name)?;
        let (node, own) = (coordinator(client, id.clone()).await?, id.clone());
        let init = async move |it: Session| {
            it.transactions()
                .init_transactions(&own, TRANSACTION_TIMEOUT, None)
                .await
        };
        Ok(TransactionalProducer {
            identity: client.on(node, init).await?,
            id,
            version: TransactionVersion::V2,
        })
    }

    async fn work_in_queue(&self, client: &mut Client) -> Result<()> {
        let (queue, id) = (self.consumer.queue()?, self.member.clone());
        let member = QueueMember {
            queue: queue.clone(),
            id: id.clone(),
            lock_duration: Some(LOCK_DURATION),
            batch_keys: false,
        };
        let node = client.any_node();
        let take = async move |it: Session| it.queues().queue_receiver(member)?.take(200).await;
        let messages = client.on(node, take).await?.messages;
        let items: Vec<_> = messages
            .iter()
            .filter_map(|it| number(&it.record))
            .collect();
        if items.is_empty() {
            return Ok(());
        }
        self.receive(client, &items);
        send_receipt(client, self.life, &items).await?;
        let accepted = messages.iter().map(|it| Settlement {
            receipt: it.receipt,
            action: SettleAction::Accept,
        });
        let (node, accepted) = (client.any_node(), accepted.collect());
        let settle = async move |it: Session| it.queues().settle(&queue, &id, accepted).await;
        let results = client.on(node, settle).await?;
        let settled = items.into_iter().zip(results).filter(|it| it.1.is_ok());
        let mut account = self.relay.account();
        account.settle(self.consumer, settled.map(|it| it.0));
        Ok(())
    }

    async fn work_in_stream(&self, client: &mut Client) -> Result<()> {
        let (consumer, claims) = (self.consumer, client.rng.per_mille(200));
        let entries = if claims {
            let terms = Some(ClaimTerms {
                page: PAGE,
                ..ClaimTerms::default()
            });
            let claim = ClaimIdle { terms, first: None };
            consumer.in_stream(client, claim).await?.entries
        } else {
            let read = ReadNew {
                page: PAGE,
                is_finished: false,
            };
            consumer.in_stream(client, read).await?
        };
        let items: Vec<_> = entries.iter().filter_map(item_of).collect();
        if items.is_empty() {
            return Ok(());
        }
        self.receive(client, &items);
        send_receipt(client, self.life, &items).await?;
        let ids = entries.iter().filter_map(|it| it.id).collect();
        consumer.in_stream(client, Acknowledge(ids)).await?;
        self.relay.account().settle(consumer, items.into_iter());
        Ok(())
    }
}

//! Brings an operation to its leader. Only here is it a message of `quipu.peer.v1.Streams`.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use quipu_keys::{KEYS, KeysService};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{PartitionKey, TopicConfig, TopicId};
use quipu_node::{
    LeaderCall, PeerChannel, PeerReply, PeerService, Remote, WireReply, received_batch,
};
use quipu_proto::{
    internal::v1::EntryId,
    peer::v1::{
        ClaimEntries, ClaimIdle, DescribeStream, EntryIds, ExpireStream, KeyItem, ListPending,
        PendingSummary, ReadNew, ReadPending, ReadRange, StreamCall, StreamEntry, StreamGroupCall,
        StreamGroupSummary, StreamReply, StreamSummary, TrimStream,
        stream_call::Operation as OnStream, stream_group_call::Action as OnGroup,
        streams_client::StreamsClient, streams_server,
    },
    v1::Error,
};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::{
    expiry::{CheckOpen, End, EndAt, TimeToLive},
    groups::{
        Acknowledge, AddConsumer, Claimed, CreateGroup, DescribeGroup, DestroyGroup, FindGroup,
        MoveGroup, RemoveConsumer, RemoveConsumerWith, Timed, WaitForNew,
    },
    operations::{
        Append, DeleteEntries, Described, Length, Operation, Page, Subject, Target, WaitForEnd,
        unknown_operation,
    },
    streams::{Streams, partition_of},
};

/// The time for which an operation waits for a leader.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);
const MAX_REPLY_BYTES: usize = 2 * TopicConfig::MAX_MESSAGE_BYTES_LIMIT as usize;

impl PeerService for Streams {
    /// It lacks the subject of an operation on a group.
    type Call = OnStream;
    type Reply = StreamReply;

    fn take_error(reply: &mut StreamReply) -> Option<Error> {
        reply.error.take()
    }
}

/// An operation that the leader of a stream performs for any node.
pub trait Served: Operation<Reply: WireReply<Streams>> + Remote<Streams> {
    /// Performs the operation on this node. Unless it is an append, its body is behind a box, so
    /// that the crates of the callers do not compile it again.
    fn perform_here(
        self,
        at: Target<'_>,
    ) -> impl Future<Output = Result<Self::Reply, BrokerError>> + Send;
}

/// Each row has a type, and two forms of its value. Each form is both a pattern and an expression.
/// `$wrap` makes the message of an operation, and `$serve` performs a message.
macro_rules! requests {
    ($serve:ident, $message:ty, $wrap:expr; $($type:ty: [$($typed:tt)*] = [$($wire:tt)*];)*) => {
        $(impl Remote<Streams> for $type {
            fn encode(&self) -> OnStream {
                let $($typed)* = self.clone();
                $wrap($($wire)*)
            }
        }

        impl Served for $type {
            #[allow(refining_impl_trait, reason = "the box is the purpose")]
            fn perform_here(self, at: Target<'_>) -> BoxFuture<'_, Result<Self::Reply, BrokerError>> {
                Box::pin(perform(self, at))
            }
        })*

        async fn $serve(message: Option<$message>, at: Target<'_>) -> Result<StreamReply, BrokerError> {
            match message {
                $(Some($($wire)*) => Served::perform_here($($typed)*, at).await.map(WireReply::<Streams>::into_message),)*
                _ => Err(unknown_operation()),
            }
        }
    };
}

requests! {
    serve_stream, OnStream, std::convert::identity;
    Length: [Length] = [OnStream::Length(true)];
    ReadRange: [it] = [OnStream::Range(it)];
    TrimStream: [it] = [OnStream::Trim(it)];
    DeleteEntries: [DeleteEntries(ids)] = [OnStream::Delete(EntryIds { ids })];
    DescribeStream: [it] = [OnStream::Describe(it)];
    WaitForEnd: [WaitForEnd(end)] = [OnStream::Wait(end)];
    ExpireStream: [it] = [OnStream::Expire(it)];
    TimeToLive: [TimeToLive] = [OnStream::TimeToLive(true)];
    End: [End] = [OnStream::End(true)];
    EndAt: [EndAt(id)] = [OnStream::EndAt(id)];
    CheckOpen: [CheckOpen] = [OnStream::CheckOpen(true)];
}

requests! {
    serve_group, OnGroup, in_group;
    CreateGroup: [CreateGroup(place)] = [OnGroup::Create(place)];
    MoveGroup: [MoveGroup(place)] = [OnGroup::Move(place)];
    DestroyGroup: [DestroyGroup] = [OnGroup::Destroy(true)];
    AddConsumer: [AddConsumer] = [OnGroup::AddConsumer(true)];
    RemoveConsumer: [RemoveConsumer] = [OnGroup::RemoveConsumer(true)];
    RemoveConsumerWith: [RemoveConsumerWith(ids)] = [OnGroup::RemoveConsumerWith(EntryIds { ids })];
    ReadNew: [it] = [OnGroup::ReadNew(it)];
    ReadPending: [it] = [OnGroup::ReadPending(it)];
    Acknowledge: [Acknowledge(ids)] = [OnGroup::Acknowledge(EntryIds { ids })];
    ListPending: [it] = [OnGroup::ListPending(it)];
    ClaimEntries: [it] = [OnGroup::Claim(it)];
    ClaimIdle: [it] = [OnGroup::ClaimIdle(it)];
    DescribeGroup: [DescribeGroup] = [OnGroup::Describe(true)];
    WaitForNew: [WaitForNew] = [OnGroup::Wait(true)];
    FindGroup: [FindGroup] = [OnGroup::Wait(false)];
}

impl Remote<Streams> for Append {
    fn encode(&self) -> OnStream {
        OnStream::Append(self.0.bytes().clone())
    }
}

impl Served for Append {
    async fn perform_here(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        perform(self, at).await
    }
}

fn in_group(action: OnGroup) -> OnStream {
    OnStream::Group(StreamGroupCall {
        action: Some(action),
        ..StreamGroupCall::default()
    })
}

/// Each row has a type, the pattern of its value, the fields for it, and its value in `$reply`.
macro_rules! replies {
    ($reply:ident; $($type:ty: $typed:pat => { $($field:ident: $value:expr),* } => $decode:expr;)*) => {
        $(impl WireReply<Streams> for $type {
            fn encode(self, reply: &mut StreamReply) {
                let $typed = self;
                *reply = StreamReply { $($field: $value,)* ..StreamReply::default() };
            }

            fn decode(reply: StreamReply) -> Result<Self, BrokerError> {
                fn fields($reply: StreamReply) -> Option<$type> {
                    Some($decode)
                }
                fields(reply).ok_or_else(unknown_operation)
            }
        })*
    };
}

replies! {
    it;
    (): () => {} => drop(it);
    bool: is_true => { count: is_true.into() } => it.count != 0;
    u64: number => { count: number } => it.count;
    EntryId: id => { id: Some(id) } => it.id?;
    Vec<StreamEntry>: all => { entries: all } => it.entries;
    Page: page => { entries: page.entries, end: page.end, is_full: page.is_full }
        => Page { entries: it.entries, end: it.end, is_full: it.is_full };
    Claimed: claimed => { entries: claimed.entries, ids: claimed.removed, id: claimed.next }
        => Claimed { entries: it.entries, removed: it.ids, next: it.id };
    Described: Described { length, end: last, last_id, max_deleted, group_count, groups: all } => {
        count: length,
        end: last,
        stream: Some(StreamSummary { last_id, max_deleted, groups: group_count }),
        groups: all
    } => Described {
        length: it.count,
        end: it.end,
        last_id: it.stream?.last_id,
        max_deleted: it.stream?.max_deleted,
        group_count: it.stream?.groups,
        groups: it.groups,
    };
    Timed<StreamGroupSummary>: Timed(group, now) => { groups: vec![group], now_ms: now }
        => Timed(it.groups.into_iter().next()?, it.now_ms);
    Timed<Vec<PendingSummary>>: Timed(all, now) => { pending: all, now_ms: now }
        => Timed(it.pending, it.now_ms);
    Vec<KeyItem>: items => { keys: items } => it.keys;
}

async fn perform<O: Operation>(operation: O, at: Target<'_>) -> Result<O::Reply, BrokerError> {
    match operation.perform(at).await {
        Err(error) if error.reason == Reason::UnknownGroup => {
            // A deposed leader does not know the newest groups.
            Box::pin(async { at.led().await?.state.ledger.handle.read(|_| ()).await }).await?;
            Err(error)
        }
        result => result,
    }
}

/// An operation on its way to the leader.
pub(crate) struct Call<'a, O> {
    streams: &'a Streams,
    subject: Subject,
    token: u64,
    operation: O,
}

impl<'a, O> Call<'a, O> {
    pub(crate) fn new(streams: &'a Streams, subject: Subject, operation: O) -> Self {
        let token = rand::random::<u64>().max(1);
        Self {
            streams,
            subject,
            token,
            operation,
        }
    }
}

impl<O: Served> LeaderCall for Call<'_, O> {
    type Reply = O::Reply;

    async fn perform(&self, key: PartitionKey) -> Result<O::Reply, BrokerError> {
        let at = Target {
            streams: self.streams,
            topic: key.topic,
            subject: &self.subject,
            token: self.token,
        };
        self.operation.clone().perform_here(at).await
    }

    async fn send(&self, key: PartitionKey, channel: PeerChannel) -> PeerReply<O::Reply> {
        let call = StreamCall {
            topic_id: Bytes::copy_from_slice(key.topic.as_bytes()),
            token: self.token,
            operation: Some(message_of(&self.operation, &self.subject)),
        };
        let reply = exchange(channel, call).await?;
        Ok(O::Reply::receive(reply.into_inner()))
    }
}

pub(crate) fn message_of(operation: &impl Served, subject: &Subject) -> OnStream {
    let mut message = operation.encode();
    if let OnStream::Group(call) = &mut message {
        call.group = subject.group.clone();
        call.consumer = subject.consumer.clone();
    }
    message
}

/// The box lets all operations share the code of the client.
pub(crate) fn exchange(
    channel: PeerChannel,
    call: StreamCall,
) -> BoxFuture<'static, Result<Response<StreamReply>, Status>> {
    let mut client = StreamsClient::new(channel).max_decoding_message_size(usize::MAX);
    Box::pin(async move { client.perform(call).await })
}

impl Streams {
    /// Performs an operation on the stream in a topic.
    ///
    /// # Errors
    /// Returns an error if the operation is refused, or if there is no leader for 15 seconds.
    pub fn call<'a, O: Served + 'a>(
        &'a self,
        topic: TopicId,
        subject: Subject,
        operation: O,
    ) -> BoxFuture<'a, Result<O::Reply, BrokerError>> {
        let call = Call::new(self, subject, operation);
        self.node
            .on_leader(partition_of(topic), call, Instant::now() + TIMEOUT)
    }

    pub(crate) async fn serve(&self, call: StreamCall) -> Result<StreamReply, BrokerError> {
        let at = Target {
            streams: self,
            topic: TopicId::from_bytes(call.topic_id[..].try_into().unwrap_or_default()),
            subject: &Subject::default(),
            token: call.token,
        };
        match call.operation {
            Some(OnStream::Append(batch)) => Append(received_batch(batch)?)
                .perform(at)
                .await
                .map(WireReply::<Streams>::into_message),
            Some(OnStream::Group(it)) => {
                let subject = &Subject {
                    group: it.group,
                    consumer: it.consumer,
                };
                serve_group(it.action, Target { subject, ..at }).await
            }
            other => serve_stream(other, at).await,
        }
    }
}

/// The gRPC service `quipu.peer.v1.Streams`.
#[derive(Clone, Debug)]
pub struct StreamsService {
    pub streams: Arc<Streams>,
    pub keys: KeysService,
}

impl streams_server::Streams for StreamsService {
    async fn perform(&self, request: Request<StreamCall>) -> Result<Response<StreamReply>, Status> {
        let call = request.into_inner();
        let is_for_keys = call.topic_id == KEYS.topic.as_bytes()[..];
        let served = match is_for_keys {
            true => self.keys.serve(call.operation).await,
            false => self.streams.serve(call).await,
        };
        let error = match served {
            Ok(reply) if is_for_keys || reply.encoded_len() <= MAX_REPLY_BYTES => {
                return Ok(Response::new(reply));
            }
            Ok(_) => BrokerError::new(
                Reason::InvalidRequest,
                "the reply exceeds 64 MiB: use a smaller COUNT",
            ),
            Err(error) => error,
        };
        Ok(Response::new(StreamReply {
            error: Some(error.into()),
            ..StreamReply::default()
        }))
    }
}

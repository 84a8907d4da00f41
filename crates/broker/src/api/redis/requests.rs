//! The rights that the operations on streams need, and the parts of their replies that count.

use quipu_model::acl::Operation as Right;
use quipu_streams::{
    Acknowledge, AddConsumer, ClaimEntries, ClaimIdle, CreateGroup, DeleteEntries, DescribeGroup,
    DescribeStream, DestroyGroup, ExpireStream, FindGroup, Length, ListPending, MoveGroup, ReadNew,
    ReadPending, ReadRange, RemoveConsumer, RemoveConsumerWith, Served, StreamEntry,
    StreamGroupSummary, TimeToLive, TrimStream, WaitForEnd, WaitForNew,
};

/// An operation that a client may request.
pub trait StreamRequest: Served + 'static {
    const ON_TOPIC: Right;
    const ON_GROUP: Option<Right> = None;
    /// A wait refers to the offsets of one stream, so a successor with its key cannot continue it.
    const WAITS: bool = false;

    /// Returns the entries that are charged to the client's quota.
    fn entries(_: &Self::Reply) -> &[StreamEntry] {
        &[]
    }

    /// Returns the groups of which the client may see only some.
    fn groups(_: &mut Self::Reply) -> Option<&mut Vec<StreamGroupSummary>> {
        None
    }
}

impl StreamRequest for Length {
    const ON_TOPIC: Right = Right::Describe;
}

impl StreamRequest for DescribeStream {
    const ON_TOPIC: Right = Right::Describe;

    fn groups(reply: &mut Self::Reply) -> Option<&mut Vec<StreamGroupSummary>> {
        Some(&mut reply.groups)
    }
}

impl StreamRequest for ReadRange {
    const ON_TOPIC: Right = Right::Read;

    fn entries(reply: &Self::Reply) -> &[StreamEntry] {
        &reply.entries
    }
}

impl StreamRequest for WaitForEnd {
    const ON_TOPIC: Right = Right::Read;
    const WAITS: bool = true;
}

impl StreamRequest for TrimStream {
    const ON_TOPIC: Right = Right::Delete;
}

impl StreamRequest for DeleteEntries {
    const ON_TOPIC: Right = Right::Delete;
}

impl StreamRequest for ExpireStream {
    const ON_TOPIC: Right = Right::Delete;
}

impl StreamRequest for TimeToLive {
    const ON_TOPIC: Right = Right::Describe;
}

impl StreamRequest for DescribeGroup {
    const ON_TOPIC: Right = Right::Describe;
    const ON_GROUP: Option<Right> = Some(Right::Describe);
}

impl StreamRequest for ListPending {
    const ON_TOPIC: Right = Right::Describe;
    const ON_GROUP: Option<Right> = Some(Right::Describe);
}

impl StreamRequest for DestroyGroup {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Delete);
}

impl StreamRequest for CreateGroup {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Read);
}

impl StreamRequest for MoveGroup {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Read);
}

impl StreamRequest for AddConsumer {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Read);
}

impl StreamRequest for RemoveConsumer {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Read);
}

impl StreamRequest for RemoveConsumerWith {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Read);
}

impl StreamRequest for Acknowledge {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Read);
}

impl StreamRequest for FindGroup {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Read);
}

impl StreamRequest for WaitForNew {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Read);
    const WAITS: bool = true;
}

impl StreamRequest for ReadNew {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Read);

    fn entries(reply: &Self::Reply) -> &[StreamEntry] {
        reply
    }
}

impl StreamRequest for ReadPending {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Read);

    fn entries(reply: &Self::Reply) -> &[StreamEntry] {
        reply
    }
}

impl StreamRequest for ClaimEntries {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Read);

    fn entries(reply: &Self::Reply) -> &[StreamEntry] {
        reply
    }
}

impl StreamRequest for ClaimIdle {
    const ON_TOPIC: Right = Right::Read;
    const ON_GROUP: Option<Right> = Some(Right::Read);

    fn entries(reply: &Self::Reply) -> &[StreamEntry] {
        &reply.entries
    }
}

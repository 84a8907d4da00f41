//! The objects in which a partition stores its records in a bucket.
//!
//! A [`RemoteLog`] lists the objects of one partition, and entries of its Raft log change that
//! list. An [`ObjectBuilder`] creates an object, and a [`Footer`] finds the batches in it. This
//! crate does no I/O itself: its callers supply a [`Bucket`].

#![forbid(unsafe_code)]

mod bucket;
mod builder;

mod codec;
mod footer;
mod list;
mod object;
mod parts;

pub use bucket::{
    Bucket, BucketError, BucketErrorKind, BucketFuture, Listing, MAX_OBJECT_BYTES, Priority,
    Unfinished,
};
pub use builder::{BuiltObject, ObjectBuilder};

pub use codec::InvalidFormat;
pub use footer::{AbortedTransaction, Block, Footer, batch_places};
pub use list::{Change, EpochStart, RemoteLog};
pub use object::{Object, partition_directory, topic_directory};
pub use parts::Parts;

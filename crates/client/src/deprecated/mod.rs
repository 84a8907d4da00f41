//! The names of release 0.1 that have a successor. `docs/rust-client-upgrade.md` lists them.
//!
//! Rust allows fields and trait methods only in the definition of their type. So the deprecated
//! ones are declared there, and `fields` gives them their effect.
#![allow(deprecated, reason = "this module implements the deprecated items")]

mod dead_letters;
mod delay;
mod fields;
mod members;

pub use self::{
    dead_letters::{DeadLetters, Letters, Redriven},
    delay::{DelayRelay, Delayed},
    members::Reason,
};

/// Another name for [`CircuitBreakerConfig`](crate::CircuitBreakerConfig).
#[deprecated(note = "use `CircuitBreakerConfig`")]
pub type BreakerConfig = crate::CircuitBreakerConfig;

/// The result of [`Producer::send`](crate::Producer::send). Awaiting it returns itself at once.
#[deprecated(note = "use `RecordMetadata`, or `Producer::enqueue` and its `DeliveryFuture`")]
pub type Delivery = crate::RecordMetadata;

/// Another name for [`EndOffset`](crate::EndOffset).
#[deprecated(note = "use `EndOffset`")]
pub type End = crate::EndOffset;

/// Another name for [`SequencedProducer`](crate::SequencedProducer).
#[deprecated(note = "use `SequencedProducer`")]
pub type NumberedProducer = crate::SequencedProducer;

/// Another name for [`OffsetSpec`](crate::OffsetSpec).
#[deprecated(note = "use `OffsetSpec`")]
pub type OffsetAt = crate::OffsetSpec;

/// Another name for [`DedupHandler`](crate::DedupHandler).
#[deprecated(note = "use `DedupHandler`")]
pub type Once<H> = crate::DedupHandler<H>;

/// Another name for [`ProcessingOrder`](crate::ProcessingOrder).
#[deprecated(note = "use `ProcessingOrder`")]
pub type Order = crate::ProcessingOrder;

/// Another name for [`OffsetReset`](crate::OffsetReset).
#[deprecated(note = "use `OffsetReset`")]
pub type OutOfRange = crate::OffsetReset;

/// Another name for [`ConsumerBatch`](crate::ConsumerBatch).
#[deprecated(note = "use `ConsumerBatch`")]
pub type RecordChunk = crate::ConsumerBatch;

/// Another name for [`StartOffset`](crate::StartOffset).
#[deprecated(note = "use `StartOffset`")]
pub type Start = crate::StartOffset;

/// Another name for [`FailureMetadata`](crate::FailureMetadata).
#[deprecated(note = "use `FailureMetadata`")]
pub type Trail = crate::FailureMetadata;

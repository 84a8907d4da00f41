//! The state machines of coordinators.
//!
//! A coordinator manages shared state, such as consumer groups, in a partition of an internal
//! topic. Its state machine decides what each event changes. It does no I/O and reads no clock. A
//! runtime in the broker stores the records and sends the replies. [`StateMachine`] is the
//! interface between the two.
#![forbid(unsafe_code)]

mod counts;
pub mod group;
pub mod queue;
mod rewritten;
mod state_machine;
mod topics;
pub mod transaction;

pub use self::{
    rewritten::Rewritten,
    state_machine::{DecodeError, Effects, EffectsOf, Now, RequestId, StateMachine, StoredRecord},
    topics::{GroupLimits, RecoveredEnd, Subscriber, TopicAcls, TopicView, TopicsView},
};

/// The encoding of stored records. `crates/common/proto/tests/generated.rs` writes it.
mod proto {
    #![allow(clippy::all, dead_code, unreachable_pub, reason = "generated code")]
    include!("generated/quipu.internal.v1.rs");
}

//! Runs the state machines of coordinators.
//!
//! A [`Runtime`] runs beside each replica of an internal topic's partition. While the replica
//! leads, the runtime drives a [`StateMachine`](quipu_coordinator::StateMachine), whose state is
//! stored in the partition. The rest of the node uses it through a [`CoordinatorHandle`].

mod handle;
mod parts;
mod runtime;
mod standalone;
mod tending;
mod writer;

pub use self::standalone::StandaloneRuntime;
pub use self::{
    handle::{CoordinatorHandle, NotificationHandler},
    runtime::Runtime,
    tending::Machine,
};
pub(crate) use handle::not_coordinator_error;

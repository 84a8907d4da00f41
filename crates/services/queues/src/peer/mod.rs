//! The service `quipu.peer.v1.Queues` and its client. Only here are operations protobuf.

mod calls;
mod manage;
mod service;

pub(crate) use calls::{Append, QueueCall};
pub(crate) use manage::Manage;
pub use service::QueuesService;

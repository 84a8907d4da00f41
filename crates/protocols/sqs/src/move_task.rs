//! Moves messages out of a dead-letter queue.
//!
//! The state of a task is a label of the source queue, so that every node can list and cancel it.
//! The node that has started a task runs it (`mover`), and another one continues it if its reports
//! end (`supervisor`). A message is accepted only after its copy is stored (`copy`).

mod copy;
mod mover;
mod state;
mod supervisor;

pub use self::supervisor::Supervisor;
pub(crate) use self::{
    copy::check_destination,
    state::{MoveTask, Status},
    supervisor::Movers,
};

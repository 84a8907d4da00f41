//! What a node knows about the condition of its cluster: problems, statistics and recent events.
#![forbid(unsafe_code)]

mod catch_ups;
pub mod checks;
mod events;
mod observer;
pub mod sampler;
pub mod statistics;
mod usage;
mod voter_sets;

pub use catch_ups::{CatchUp, CatchUpKind, Limit};
pub use events::{EventLog, NodeEvent};
pub use observer::Observer;

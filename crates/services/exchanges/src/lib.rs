//! The model of AMQP 0-9-1 on top of the queues. `docs/internals/amqp.md` describes it.
//!
//! Every node runs this part, also one without an AMQP listener, because any node can lead a queue
//! whose dead letters need routing. Start at [`Exchanges`].
#![forbid(unsafe_code)]

mod catalog;
mod consumers;
mod death;
mod definitions;
mod describe;
mod entries;
mod error;
mod exchanges;
mod json;
mod lane_table;
mod lanes;
mod letters;
mod lifecycle;
mod message;
mod name_pattern;
mod names;
mod options;
mod patterns;
mod policies;
mod properties;
mod publish;
mod queue;
mod record;
mod replicated;
mod routes;
mod routing;
mod service;
mod sweep;
mod sync;
mod table;
mod ticket;
mod topology;
mod volatile;
mod volatile_queues;

pub use consumers::{ConsumerEnd, NewConsumer, Registration};
pub use definitions::{Definition, Definitions};
pub use error::{ExchangeError, Refusal};
pub use exchanges::Exchanges;
pub use lifecycle::{Counts, Declaration};
pub use message::{Delivery, Message};
pub use names::{DEFAULT_VHOST, REPLY_TO, exchange_resource, is_server_named, queue_resource};
pub use options::Options;
pub use properties::{Properties, Property};
pub use publish::Routed;
pub use queue::Queue;
pub use service::ExchangesService;
pub use table::{Malformed, Table, TableWriter, Value};
pub use ticket::{Confirm, Ticket};

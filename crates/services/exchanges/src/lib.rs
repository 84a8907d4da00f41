//! The model of AMQP 0-9-1 on top of the queues. `docs/internals/amqp.md` describes it.
//!
//! Every node runs this part, also one without an AMQP listener, because any node can lead a queue
//! whose dead letters need routing. Start at [`Exchanges`].
#![forbid(unsafe_code)]

mod catalog;
mod consumers;
mod death;
mod definitions;
mod delays;
mod describe;
mod discards;
mod entries;
mod error;
mod exchanges;
mod json;
mod letters;
mod lifecycle;
mod message;
mod name_pattern;
mod names;
mod options;
mod parcel;
mod patterns;
mod policies;
mod properties;
mod publish;
mod queue;
mod queue_entries;
mod ranks;
mod record;
mod replicated;
mod router;
mod routes;
mod routing;
mod seal;
mod service;
mod signature;
mod sweep;
mod sync;
mod table;
mod ticket;
mod topology;
mod upgrade;
mod volatile;
mod volatile_queues;

pub use consumers::{ConsumerEnd, Consumers, NewConsumer, Registration};
pub use definitions::{Definition, Definitions};
pub use discards::{Discard, Discards};
pub use error::{ExchangeError, Refusal};
pub use exchanges::Exchanges;
pub use lifecycle::Declaration;
pub use message::{Delivery, Message};
pub use names::{
    DEFAULT_VHOST, REPLY_TO, exchange_resource, is_server_named, queue_alias, queue_resource,
};
pub use options::{ConsumerOptions, Options};
pub use properties::{Properties, Property};
pub use publish::Publisher;
pub use queue::{Counts, Queue};
pub use router::{Routed, Router};
pub use service::ExchangesService;
pub use sync::TopologyCopy;
pub use table::{Malformed, Table, TableWriter, Value};
pub use ticket::{Confirm, Ticket};
pub use volatile::QueueOwners;

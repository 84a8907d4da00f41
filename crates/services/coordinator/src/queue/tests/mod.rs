//! Tests of the queue groups.

mod acknowledge;
mod acquire;
mod amqp;
mod backlogs;
mod gaps;
mod harness;
mod limits;
mod lock_starts;
mod locks;
mod model;
mod moves;
mod offsets;
mod receipts;
mod records;
mod redrives;
mod replay;
mod retries;
mod scanning;
mod weights;

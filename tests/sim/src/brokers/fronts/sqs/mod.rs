//! The clients of SQS: move tasks, and queues whose messages expire. The actions and the
//! supervisors of the tasks are the real ones.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `kept` | A confirmed message reaches the consumer through any move, and within its retention period |
//! | `once` | A message is not delivered after its deletion was confirmed |
//! | `order` | A move keeps the order of a FIFO group |
//! | `moving` | No move task fails, and each one ends |
//! | `expired` | A message is not delivered after its period, also if that is raised later |

mod deposed;
mod endpoints;
mod moves;
mod retention;

use tokio::task::JoinSet;

use self::{endpoints::Endpoints, moves::Route};
use super::{Ending, in_time};
use crate::{brokers::client::Client, invariants::Check};

pub(super) async fn run(client: &mut Client, faults: impl Future<Output = ()>) -> Check {
    let (ending, endpoints) = (Ending::default(), Endpoints::default());
    let (mut sources, mut servants) = (JoinSet::new(), JoinSet::new());
    for node in &client.cluster.nodes {
        servants.spawn(endpoints.clone().serve(client.cluster.clone(), *node));
    }
    let routes = Route::all(&endpoints, &ending);
    for route in &routes {
        in_time("CreateQueue", route.create(client)).await?;
        sources.spawn(route.clone().send(client.fork()));
        servants.spawn(route.clone().start_tasks(client.fork()));
        servants.spawn(route.clone().consume(client.fork()));
    }
    let rounds = retention::run(client.fork(), endpoints.clone(), ending.clone());
    sources.spawn(rounds);
    faults.await;
    ending.begin(sources).await?;
    for route in &routes {
        route.check(client).await?;
    }
    deposed::check(client, &endpoints).await
}

//! A client that takes all the memory that a node gives it, and never returns any.
//!
//! It makes the calls of a front whose client sends requests without completing them, and reads no
//! responses. All other invariants must hold beside it, among them those of progress.

use std::net::Ipv4Addr;

use quipu_broker::api::{BrokerApi, MemoryPermit, Origin};

use crate::{
    invariants::{Invariants, violated},
    rng::Rng,
};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 66);
/// Each connection waits for its next request, as many do at once.
const CONNECTIONS: usize = 8;

/// Returns the `--memory` of the nodes of a run with a greedy client, which every second seed has.
pub(crate) fn draw_memory(seed: u64) -> Option<usize> {
    (seed % 2 == 1).then(|| *Rng::stream(seed, 96_000).pick(&[6 << 20, 8 << 20, 16 << 20]))
}

/// Runs until the node stops.
pub(super) async fn hoard(api: BrokerApi, memory_bytes: usize, invariants: Invariants) {
    let origin = Origin::plaintext(ADDRESS.into());
    let Ok(caller) = api.authenticator(origin).without_credentials() else {
        return invariants.note(violated(
            "greedy",
            "the greedy client has no session".to_owned(),
        ));
    };
    let memory = &api.session(caller, "greedy").memory();
    let (taken, invariants) = (&parking_lot::Mutex::new(0), &invariants);
    let connections = (0..CONNECTIONS).map(|number| async move {
        let (bytes, mut held) = ((17 + 30 * number) << 10, MemoryPermit::default());
        loop {
            let reserved = match number % 2 {
                0 => memory.reserve_for_response(bytes).await,
                _ => {
                    held.merge(memory.admit_request(bytes).await);
                    memory.reserve_for_request(bytes).await
                }
            };
            let Ok(permit) = reserved else { return };
            held.merge(permit);
            *taken.lock() += bytes;
            if *taken.lock() > memory_bytes / 2 {
                invariants.note(violated(
                    "greedy",
                    "one client has half of all memory".to_owned(),
                ));
            }
        }
    });
    futures::future::join_all(connections).await;
}

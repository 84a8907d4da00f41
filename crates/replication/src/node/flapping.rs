//! Keeps leaderships away from a node that is lost again and again.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use quipu_model::NodeId;
use tokio::time::Instant;

/// A return within this time after the last one is a repetition.
const REPETITION_INTERVAL: Duration = Duration::from_mins(5);
/// Each repetition adds this time, for which the node must stay connected.
const PROBATION_STEP: Duration = Duration::from_secs(10);

/// The last return of each node, and the number of repetitions up to it.
#[derive(Debug, Default)]
pub(crate) struct Flapping(Mutex<HashMap<NodeId, (Instant, u32)>>);

impl Flapping {
    pub(crate) fn record_return(&self, node: NodeId) {
        let mut returns = self.0.lock();
        returns.retain(|_, (at, _)| at.elapsed() < REPETITION_INTERVAL);
        let repetitions = returns.get(&node).map_or(0, |it| it.1 + 1);
        returns.insert(node, (Instant::now(), repetitions));
    }

    pub(crate) fn is_on_probation(&self, node: NodeId) -> bool {
        let last = self.0.lock().get(&node).copied();
        last.is_some_and(|(at, repetitions)| {
            at.elapsed() < REPETITION_INTERVAL.min(PROBATION_STEP * repetitions)
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_repeated_return_lengthens_the_probation_until_the_node_is_steady() {
        let (flapping, node) = (Flapping::default(), NodeId::new(2));
        for (pause, probation) in [(0, 0), (30, 10), (30, 20), (270, 30), (270, 0)] {
            advance(Duration::from_secs(pause)).await;
            flapping.record_return(node);
            let began = Instant::now();
            while flapping.is_on_probation(node) {
                advance(Duration::from_secs(1)).await;
            }
            assert_eq!(began.elapsed().as_secs(), probation);
        }
    }
}

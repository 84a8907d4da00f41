//! A counter with one writer and several readers, and locks for which clients compete.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::{task::JoinSet, time::Instant};

use super::commands;
use crate::{
    brokers::{
        client::Client,
        fronts::{Ending, insist},
    },
    invariants::violated,
};

const COUNTER: &str = "counter";

#[derive(Clone, Debug, Default)]
pub(super) struct Keys(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The last confirmed value of the counter.
    counter: Option<usize>,
    /// The values without a reply. They can take effect at any time.
    unknown: BTreeSet<usize>,
    /// The claims that have a reply: by lock, their value and whether they have won.
    claims: BTreeMap<String, Vec<(usize, bool)>>,
    last_claim: usize,
}

impl Keys {
    pub(super) fn start(&self, client: &mut Client, ending: &Ending, tasks: &mut JoinSet<()>) {
        tasks.spawn(self.clone().count(client.fork(), ending.clone()));
        for _ in 0..2 {
            tasks.spawn(self.clone().watch(client.fork(), ending.clone()));
            tasks.spawn(self.clone().compete(client.fork(), ending.clone()));
        }
    }

    async fn count(self, mut client: Client, ending: Ending) {
        let mut value = 0;
        while !ending.has_begun() {
            client.pause(50..800).await;
            value += 1;
            let node = client.any_node();
            let setting = client.on(node, |it| commands::set(it, COUNTER, value, false));
            match setting.await {
                Ok(_) => self.0.lock().counter = Some(value),
                Err(_) => drop(self.0.lock().unknown.insert(value)),
            }
        }
    }

    async fn watch(self, mut client: Client, ending: Ending) {
        while !ending.has_begun() {
            client.pause(50..800).await;
            let (node, floor) = (client.any_node(), self.0.lock().counter);
            let Ok(value) = client.on(node, |it| commands::get(it, COUNTER)).await else {
                continue;
            };
            if value < floor && !value.is_some_and(|it| self.0.lock().unknown.contains(&it)) {
                let detail = format!("node {node} reads {value:?} after {floor:?} was confirmed");
                client.cluster.invariants.note(violated("keys", detail));
            }
        }
    }

    async fn compete(self, mut client: Client, ending: Ending) {
        let start = Instant::now();
        while !ending.has_begun() {
            client.pause(200..1500).await;
            let (node, key) = (
                client.any_node(),
                format!("lock:{}", start.elapsed().as_secs() / 2),
            );
            let value = {
                let mut state = self.0.lock();
                state.last_claim += 1;
                state.last_claim
            };
            let setting = client.on(node, |it| commands::set(it, &key, value, true));
            if let Ok(has_won) = setting.await {
                let mut state = self.0.lock();
                state.claims.entry(key).or_default().push((value, has_won));
            }
        }
    }

    pub(super) async fn finish(&self, client: &mut Client) {
        let locks = std::mem::take(&mut self.0.lock().claims);
        for (key, claims) in &locks {
            let (_, stored) = insist(client, key, |it| commands::get(it, key)).await;
            let is_wrong = |(value, has_won): &(usize, bool)| *has_won != (stored == Some(*value));
            if stored.is_none() || claims.iter().any(is_wrong) {
                let detail = format!("{key} has the value {stored:?} after the replies {claims:?}");
                client.cluster.invariants.note(violated("keys", detail));
            }
        }
    }
}

//! Two instances of a wallet service take concurrent commands while brokers and workers die.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use quipu_client::{
    Client, Condition, Failure, NewTopic, Offset, OwnedRecord, Result, State, StatefulHandler,
    Table, TransformConfig, Work, Worker, partition_for_key,
};
use quipu_testing::TestCluster;
use serde::{Deserialize, Serialize};

use super::soon;

#[derive(Serialize, Deserialize)]
struct Event {
    command: String,
    cents: i64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Total {
    events: u64,
    cents: i64,
}

impl Total {
    fn add(&mut self, event: &Event) {
        self.events += 1;
        self.cents += event.cents;
    }
}

/// Returns the balance after the command, or `None` if it would overdraw the wallet.
async fn execute(client: &Client, wallet: &str, new: &Event) -> anyhow::Result<Option<Total>> {
    let events = client.key("events", wallet);
    let (mut balance, mut next_offset) = (Total::default(), Offset::ZERO);
    loop {
        let history = events.read_from(next_offset).await?;
        for record in &history.records {
            let event: Event = record.json()?;
            balance.add(&event);
            if event.command == new.command {
                return Ok(Some(balance));
            }
        }
        if balance.cents + new.cents < 0 {
            return Ok(None);
        }
        next_offset = history.next_offset;
        let unchanged = Condition::UnchangedSince(next_offset);
        match events.append([events.record().json(new)?], unchanged).await {
            Err(error) if error.conflict().is_none() => return Err(error.into()),
            // The next read shows the winner.
            _ => {}
        }
    }
}

/// Publishes the balance of each wallet, and the total of each minute.
struct Totals;

impl StatefulHandler for Totals {
    async fn handle(
        &self,
        work: Arc<Work>,
        state: &mut State,
    ) -> Result<Vec<OwnedRecord>, Failure> {
        let (record, mut output) = (&work.record, Vec::new());
        let minute = format!("{}/{}", record.timestamp.get() / 60_000, record.partition);
        for (topic, key) in [("balances", record.key_text()?), ("minutes", &minute)] {
            let name = format!("{topic}/{key}");
            let mut total: Total = state.json(&name)?.unwrap_or_default();
            total.add(&record.json()?);
            state.set_json(&name, &total)?;
            output.push(OwnedRecord::new(topic).key(key.to_owned()).json(&total)?);
        }
        Ok(output)
    }
}

async fn start_totals(client: &Client, instance: &str) -> Result<Worker> {
    let mut config = TransformConfig::new("totals", "events", instance);
    config.group.session_timeout = Duration::from_secs(2);
    client.transform_with_state(config, Totals).await
}

async fn open(client: &Client, topic: &str) -> Result<Table<Total>> {
    client.table(topic, async |it| Ok(it.json()?)).await
}

const WALLETS: [&str; 4] = ["ada", "bob", "cy", "dee"];
const ROUNDS: u64 = 3;

/// A caller repeats its command until it has an answer.
async fn insist(client: &Client, wallet: &str, command: String, cents: i64) -> bool {
    let event = Event { command, cents };
    loop {
        if let Ok(balance) = execute(client, wallet, &event).await {
            return balance.is_some();
        }
    }
}

/// A deposit pays for five of the twelve withdrawals that race after it.
async fn spend(clients: &[Client], wallet: &str, round: u64) {
    assert!(insist(&clients[0], wallet, format!("{round}"), 151).await);
    let racers = clients.iter().cycle().zip(0..12);
    let racing = racers.map(|(it, number)| insist(it, wallet, format!("{round}/{number}"), -30));
    let paid = join_all(racing).await.into_iter().filter(|it| *it);
    assert_eq!(paid.count(), 5, "{wallet} in round {round}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_wallet_is_overdrawn_and_all_totals_are_exact() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let other = Client::connect(cluster.client_config()).await.unwrap();
    let clients = [cluster.client(), other];
    let client = &clients[0];
    let events = NewTopic::new("events").config("quipu.key.index.enable", true);
    let compacted = |name| NewTopic::new(name).config("cleanup.policy", "compact");
    for topic in [events, compacted("balances"), compacted("minutes")] {
        let topic = topic.partitions(2);
        client.admin().create_topic(topic).await.unwrap();
    }
    let balances = open(client, "balances").await.unwrap();
    let _steady = start_totals(client, "steady").await.unwrap();

    for round in 0..ROUNDS {
        let _passing = start_totals(&clients[1], "passing").await.unwrap();
        let failing = async {
            // The kill follows the first withdrawal from a wallet.
            let ada = client.key("events", "ada");
            let is_early = |records: usize| records as u64 <= round * 6 + 1;
            while is_early(ada.read_retained().await.map_or(0, |it| it.records.len())) {}
            let partition = partition_for_key(b"ada", 2);
            cluster.kill_leader("events", partition).await.unwrap()
        };
        let spending = join_all(WALLETS.map(|it| spend(&clients, it, round)));
        let (killed, _) = soon(async { tokio::join!(failing, spending) }).await;
        cluster.restart(killed).await.unwrap();
    }

    let mut replayed = BTreeMap::<_, Total>::new();
    for record in cluster.records("events").await.unwrap() {
        let balance = replayed.entry(record.key.clone()).or_default();
        balance.add(&record.json().unwrap());
        assert!(balance.cents >= 0, "{record:?} overdraws");
    }
    let (events, cents) = (6 * ROUNDS, ROUNDS as i64);
    let expected = Total { events, cents };
    assert_eq!(Vec::from_iter(replayed.into_values()), [expected; 4]);
    for wallet in WALLETS {
        let balance = soon(balances.wait_until(wallet, |it| it.events >= events)).await;
        assert_eq!(balance.unwrap(), expected);
    }
    let minutes = open(client, "minutes").await.unwrap();
    let minutes = minutes.snapshot().unwrap().into_values();
    assert_eq!(minutes.map(|it| it.events).sum::<u64>(), 4 * events);
}

use anyhow::Result;
use quipu_client::{Client, Condition, NewTopic, Offset};
use serde::{Deserialize, Serialize};

/// A command writes a snapshot if it had to replay this many events.
const SNAPSHOT_EVENTS: usize = 10;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum Event {
    Deposited(i64),
    Withdrawn(i64),
}

/// The state of an account after its events before `next_offset`.
#[derive(Default, Serialize, Deserialize)]
pub struct Account {
    pub balance: i64,
    next_offset: u64,
}

impl Account {
    fn apply(&mut self, event: Event) {
        match event {
            Event::Deposited(amount) => self.balance += amount,
            Event::Withdrawn(amount) => self.balance -= amount,
        }
    }
}

pub async fn create_topics(client: &Client) -> Result<()> {
    let indexed = |name| NewTopic::new(name).config("quipu.key.index.enable", true);
    // The events are the only copy of the data, so keep them forever.
    let events = indexed("accounts").partitions(3).config("retention.ms", -1);
    let snapshots = indexed("snapshots").config("cleanup.policy", "compact");
    client.admin().create_topic(events).await?;
    client.admin().create_topic(snapshots).await?;
    Ok(())
}

/// Stores an event, unless it would overdraw the account. Returns whether it has stored it.
pub async fn execute(client: &Client, name: &str, event: Event) -> Result<bool> {
    let events = client.key("accounts", name);
    loop {
        let mut account = load(client, name).await?;
        account.apply(event);
        if account.balance < 0 {
            return Ok(false);
        }
        let unchanged = Condition::UnchangedSince(Offset::new(account.next_offset));
        match events
            .append([events.record().json(&event)?], unchanged)
            .await
        {
            Ok(_) => return Ok(true),
            // Another writer was faster. Decide again, with its event.
            Err(error) if error.conflict().is_some() => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns the last snapshot, with the events after it.
pub async fn load(client: &Client, name: &str) -> Result<Account> {
    let (events, snapshots) = (client.key("accounts", name), client.key("snapshots", name));
    let snapshot = snapshots.last().await?;
    let mut account = match &snapshot.record {
        Some(record) => record.json()?,
        None => Account::default(),
    };
    let history = events.read_from(Offset::new(account.next_offset)).await?;
    for record in &history.records {
        account.apply(record.json()?);
    }
    account.next_offset = history.next_offset.get();

    if history.records.len() >= SNAPSHOT_EVENTS {
        let unchanged = Condition::UnchangedSince(snapshot.next_offset);
        let saving = snapshots.append([snapshots.record().json(&account)?], unchanged);
        // After a conflict, another writer has saved a snapshot.
        if let Err(error) = saving.await
            && error.conflict().is_none()
        {
            return Err(error.into());
        }
    }
    Ok(account)
}

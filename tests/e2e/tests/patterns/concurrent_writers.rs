//! Races the programs of the pages on event sourcing and on idempotent commands.

use anyhow::{Context, Result};
use futures::future::try_join_all;
use quipu_client::{Client, Offset};
use quipu_tests::{Launch, scratch};

use super::{
    event_sourcing::{self, Account, Event},
    idempotent_commands::{self, Answer},
};

#[tokio::test(flavor = "multi_thread")]
async fn racing_withdrawals_never_overdraw_an_account() -> Result<()> {
    let directory = scratch()?;
    let broker = Launch::dev(&directory.path().join("data")).start()?;
    let connect = || Client::connect(broker.grpc());
    let clients = [connect().await?, connect().await?];
    let client = &clients[0];
    event_sourcing::create_topics(client).await?;

    // Each deposit pays for three of the eight withdrawals that follow it.
    for round in 1..=8 {
        assert!(event_sourcing::execute(client, "anna", Event::Deposited(91)).await?);
        let racers = clients.iter().cycle().take(8);
        let racing = racers.map(|it| event_sourcing::execute(it, "anna", Event::Withdrawn(30)));
        let paid = try_join_all(racing).await?.into_iter().filter(|it| *it);
        assert_eq!(paid.count(), 3, "round {round}");
        assert_eq!(event_sourcing::load(client, "anna").await?.balance, round);
    }

    let history = client
        .key("accounts", "anna")
        .read_from(Offset::ZERO)
        .await?;
    assert_eq!(history.records.len(), 8 * 4);
    let mut balance = 0;
    for record in history.records {
        balance += match record.json()? {
            Event::Deposited(amount) => amount,
            Event::Withdrawn(amount) => -amount,
        };
        assert!(balance >= 0, "offset {} overdraws", record.offset);
    }
    let snapshot = client.key("snapshots", "anna").last().await?.record;
    assert!(snapshot.context("no snapshot")?.json::<Account>()?.balance >= 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_command_takes_effect_once_and_keeps_its_answer() -> Result<()> {
    let directory = scratch()?;
    let broker = Launch::dev(&directory.path().join("data")).start()?;
    let client = Client::connect(broker.grpc()).await?;
    idempotent_commands::create_topic(&client).await?;
    let execute = |command, change| idempotent_commands::execute(&client, "ada", command, change);

    assert_eq!(execute("early", -30).await?, Answer::Refused);
    for (command, change, balance) in [("pay in", 100, 100), ("pay out", -30, 70)] {
        let answers = try_join_all((0..8).map(|_| execute(command, change))).await?;
        assert_eq!(answers, [Answer::Accepted { balance }; 8]);
    }
    assert_eq!(execute("early", -30).await?, Answer::Refused);
    assert_eq!(
        execute("pay in", 100).await?,
        Answer::Accepted { balance: 100 }
    );
    let history = client.key("wallets", "ada").read_retained().await?;
    assert_eq!(history.records.len(), 3);
    Ok(())
}

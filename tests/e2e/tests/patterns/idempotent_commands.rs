use anyhow::Result;
use quipu_client::{Client, Condition, NewTopic, Offset};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    Accepted { balance: i64 },
    Refused,
}

/// A refusal is an event too. Otherwise, a repetition could succeed after a later deposit.
#[derive(Serialize, Deserialize)]
struct Event {
    command: String,
    change: i64,
    answer: Answer,
}

pub async fn create_topic(client: &Client) -> Result<()> {
    let topic = NewTopic::new("wallets").partitions(3);
    let topic = topic.config("quipu.key.index.enable", true);
    client
        .admin()
        .create_topic(topic.config("retention.ms", -1))
        .await?;
    Ok(())
}

/// Changes a balance once for each `command`. Each repetition gets the first answer.
pub async fn execute(client: &Client, wallet: &str, command: &str, change: i64) -> Result<Answer> {
    let events = client.key("wallets", wallet);
    let (mut balance, mut next_offset) = (0, Offset::ZERO);
    loop {
        let history = events.read_from(next_offset).await?;
        for record in &history.records {
            let event: Event = record.json()?;
            if event.command == command {
                return Ok(event.answer);
            }
            if event.answer != Answer::Refused {
                balance += event.change;
            }
        }
        next_offset = history.next_offset;

        let answer = match balance + change {
            ..0 => Answer::Refused,
            balance => Answer::Accepted { balance },
        };
        let event = Event {
            command: command.to_owned(),
            change,
            answer,
        };
        let unchanged = Condition::UnchangedSince(next_offset);
        match events
            .append([events.record().json(&event)?], unchanged)
            .await
        {
            Ok(_) => return Ok(answer),
            // The other record can be a repetition of this command. The next read shows it.
            Err(error) if error.conflict().is_some() => {}
            Err(error) => return Err(error.into()),
        }
    }
}

//! The commands of the keyspace, as calls of `api::Session`.

use bytes::Bytes;
use quipu_broker::{
    BrokerError, Outcome,
    api::{
        Session,
        redis::{
            KeyClient, Popped,
            keyspace::{Command, Reply, Step},
        },
    },
};
use tokio_util::sync::CancellationToken;

use crate::workloads::failure;

/// Runs one command, or several as a transaction. Spaces separate the words of a line.
pub(crate) async fn execute(session: Session, lines: Vec<String>) -> Result<Reply, BrokerError> {
    execute_until(session, lines, CancellationToken::new()).await
}

/// The client leaves when `gone` is cancelled.
pub(super) async fn execute_until(
    session: Session,
    lines: Vec<String>,
    gone: CancellationToken,
) -> Result<Reply, BrokerError> {
    execute_for(session, lines, &KeyClient::new(gone)).await
}

/// Runs pops for a connection that cannot send their reply.
pub(crate) async fn pop_unsent(
    session: Session,
    lines: Vec<String>,
) -> Result<Option<Popped>, BrokerError> {
    let mut client = KeyClient::new(CancellationToken::new());
    execute_for(session, lines, &client).await?;
    Ok(client.take_popped(1))
}

async fn execute_for(
    session: Session,
    lines: Vec<String>,
    client: &KeyClient,
) -> Result<Reply, BrokerError> {
    let mut commands = Vec::new();
    for line in lines {
        let words = line.split(' ').map(|it| Bytes::from(it.to_owned()));
        commands.push(Command::new(0, words.collect()).expect("the command is valid"));
    }
    let step = match commands.len() {
        1 => Step::Command(commands.remove(0)),
        _ => Step::Transaction(commands, Vec::new()),
    };
    let mut replies = session.redis().execute(vec![step], client).await;
    match replies.remove(0)? {
        Reply::Error(message) => Err(failure(Outcome::Definite, message)),
        reply => Ok(reply),
    }
}

pub(super) fn number(text: &[u8]) -> Option<usize> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Returns the strings of a reply that are numbers.
pub(crate) fn numbers(reply: &Reply) -> Vec<usize> {
    match reply {
        Reply::Bulk(text) => Vec::from_iter(number(text)),
        Reply::Array(items) | Reply::Set(items) => items.iter().flat_map(numbers).collect(),
        _ => Vec::new(),
    }
}

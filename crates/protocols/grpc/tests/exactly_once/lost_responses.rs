//! Commits whose response does not reach the producer.

use std::pin::pin;

use futures::FutureExt;
use quipu_client::{Decision, TransactionError, TransactionState, TransactionalProducer};
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
};

use super::fixture::{Fixture, begin_with, client_through, commit, producer};

/// Returns a producer behind a proxy, and a switch that makes the proxy lose responses.
async fn proxied_producer(fixture: &Fixture) -> (TransactionalProducer, watch::Sender<bool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = client_through(&fixture.node, listener.local_addr().unwrap());
    let (switch, is_losing) = watch::channel(false);
    let target = fixture.node.grpc_address();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await
            && let Ok(broker) = TcpStream::connect(target).await
        {
            tokio::spawn(forward(client, broker, is_losing.clone()));
        }
    });
    (producer(&client).await, switch)
}

/// A connection that has lost a response breaks when the loss ends.
async fn forward(
    mut client: TcpStream,
    mut broker: TcpStream,
    mut is_losing: watch::Receiver<bool>,
) -> io::Result<()> {
    let ((mut requests, mut to_client), (mut responses, mut to_broker)) =
        (client.split(), broker.split());
    let respond = async {
        let mut buffer = Vec::new();
        while responses.read_buf(&mut buffer).await? > 0 && !*is_losing.borrow() {
            to_client.write_all(&buffer).await?;
            buffer.clear();
        }
        drop(is_losing.wait_for(|is_losing| !is_losing).await);
        Ok(())
    };
    tokio::select! {
        copied = io::copy(&mut requests, &mut to_broker) => copied.map(drop),
        responded = respond => responded,
    }
}

/// Polls a commit until it has taken effect.
async fn until_committed(
    fixture: &Fixture,
    commit: impl Future<Output = Result<(), TransactionError>>,
) {
    tokio::select! {
        result = commit => panic!("the response was not lost: {result:?}"),
        () = fixture.await_state(TransactionState::Committed) => {}
    }
}

#[tokio::test]
async fn commit_is_repeated_and_is_unknown_after_fencing() {
    let fixture = Fixture::start().await;
    let (mut producer, lose) = proxied_producer(&fixture).await;
    for has_successor in [false, true] {
        let mut commit = pin!(begin_with(&mut producer, "a").await.commit());
        lose.send_replace(true);
        until_committed(&fixture, &mut commit).await;
        if has_successor {
            fixture.producer().await;
        }
        lose.send_replace(false);
        match (has_successor, commit.await) {
            (false, Ok(())) | (true, Err(TransactionError::Unknown(_))) => {}
            unexpected => panic!("{unexpected:?}"),
        }
    }
    assert!(matches!(
        producer.resolve().await,
        Err(TransactionError::Unknown(_))
    ));
    assert!(matches!(
        producer.begin().await,
        Err(TransactionError::Fenced(_))
    ));
    assert_eq!(fixture.output().await, ["a"; 2]);
    fixture.node.stop().await;
}

#[tokio::test]
async fn cancelled_commit_is_resolved() {
    let fixture = Fixture::start().await;
    let (mut producer, lose) = proxied_producer(&fixture).await;
    let early = begin_with(&mut producer, "early").await;
    assert!(early.commit().now_or_never().is_none());
    assert_eq!(producer.resolve().await.unwrap(), Decision::Abort);

    let late = begin_with(&mut producer, "late").await;
    lose.send_replace(true);
    until_committed(&fixture, late.commit()).await;
    lose.send_replace(false);
    assert_eq!(producer.resolve().await.unwrap(), Decision::Commit);
    commit(&mut producer, "next").await;
    assert_eq!(fixture.output().await, ["late", "next"]);
    fixture.node.stop().await;
}

//! Tests of requests and replies against a fake broker.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use quipu_client::{
    Client, Failure, NewTopic, Record, Reply, RequestError, Requester, RequesterConfig, Responder,
    Work, Worker, WorkerConfig,
};
use tokio::time::sleep;

use crate::fake::{Broker, ProduceBehavior, TOPIC};

const REPLIES: &str = "replies";

async fn requester(client: &Client) -> Requester {
    let config = RequesterConfig {
        timeout: Duration::from_secs(10),
        ..RequesterConfig::new(REPLIES)
    };
    Requester::start(client, config).await.unwrap()
}

/// Starts a responder that replies in upper case. Some words fail permanently, fail once, or take
/// long.
async fn responder(client: &Client) -> Worker {
    let topic = NewTopic::new(REPLIES).partitions(2);
    client.admin().create_topic(topic).await.unwrap();
    let answer = |work: Arc<Work>| async move {
        let word = String::from_utf8(work.record.value.clone().unwrap().to_vec()).unwrap();
        match (word.as_str(), work.attempt) {
            ("never", _) => return Err(Failure::permanent("no such word")),
            ("later", 1) => return Err(Failure::transient("not now")),
            ("slow", _) => sleep(Duration::from_secs(20)).await,
            _ => {}
        }
        Ok(Reply::from(word.to_uppercase()))
    };
    let config = WorkerConfig::new("echo", TOPIC);
    Responder::start(client, config, answer).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn each_request_gets_its_own_reply() {
    let broker = Broker::start(2, |_| ProduceBehavior::Normal);
    let client = broker.client();
    let responder = responder(&client).await;
    let requesters = [requester(&client).await, requester(&client).await];
    let words: Vec<String> = (0..50).map(|n| format!("word{n}")).collect();
    let asked = words.iter().enumerate().map(|(number, word)| {
        let record = Record::new(TOPIC).value(word.as_bytes());
        requesters[number % 2].request(record)
    });
    for (reply, word) in join_all(asked).await.into_iter().zip(&words) {
        let value = reply.unwrap().value.unwrap();
        assert_eq!(value, word.to_uppercase());
    }
    let later = requesters[0]
        .request(Record::new(TOPIC).value(b"later"))
        .await;
    assert_eq!(later.unwrap().value.unwrap(), "LATER");
    responder.close().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn rejection_arrives_at_once_and_missing_reply_times_out() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let client = broker.client();
    let responder = responder(&client).await;
    let requester = requester(&client).await;
    let rejected = requester.request(Record::new(TOPIC).value(b"never")).await;
    let Err(RequestError::Rejected { cause }) = rejected else {
        panic!("{rejected:?}");
    };
    assert_eq!(cause, "no such word");
    let slow = requester.request(Record::new(TOPIC).value(b"slow")).await;
    assert!(
        matches!(slow, Err(RequestError::TimedOut { .. })),
        "{slow:?}"
    );
    // The late reply must be ignored.
    sleep(Duration::from_secs(20)).await;
    let next = requester.request(Record::new(TOPIC).value(b"next")).await;
    assert_eq!(next.unwrap().value.unwrap(), "NEXT");
    responder.close().await.unwrap();
    assert_eq!(broker.queue().dead.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn unsendable_request_fails() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let client = broker.client();
    assert!(
        Requester::start(&client, RequesterConfig::new("none"))
            .await
            .is_err()
    );
    let responder = responder(&client).await;
    let requester = requester(&client).await;
    let failed = requester.request(Record::new("none").value(b"x")).await;
    assert!(matches!(failed, Err(RequestError::Failed(_))));
    responder.close().await.unwrap();
}

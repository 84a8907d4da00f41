//! A call that is long by its nature is not interrupted in favour of another broker.

use std::{
    convert::Infallible,
    io,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use hyper_util::rt::TokioIo;
use quipu_client::{Client, ClientConfig, ProducerConfig, Record};
use quipu_proto::v1::VerifyBucketRequest;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{
    Status,
    body::Body,
    codegen::http::Request,
    transport::{Endpoint, Server},
};

const ANSWER: &str = "the work is done";

/// Returns a client of three brokers that need some time for each call, and the number of calls.
fn client_of_slow_brokers(seconds: u64) -> (Client, Arc<AtomicU32>) {
    let calls = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&calls);
    let service = tower::service_fn(move |_: Request<Body>| {
        counted.fetch_add(1, Ordering::Relaxed);
        async move {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            Ok::<_, Infallible>(Status::invalid_argument(ANSWER).into_http::<Body>())
        }
    });
    let (connections, incoming) = mpsc::unbounded_channel();
    let incoming = UnboundedReceiverStream::new(incoming);
    tokio::spawn(Server::builder().serve_with_incoming(service, incoming));
    let connector = tower::service_fn(move |_| {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        connections.send(io::Result::Ok(theirs)).unwrap();
        std::future::ready(io::Result::Ok(TokioIo::new(ours)))
    });
    let dial = move |_: &str| {
        Endpoint::from_static("http://fake").connect_with_connector_lazy(connector.clone())
    };
    let config = ClientConfig::new("a:9093,b:9093,c:9093");
    (Client::with_channels(config, dial).unwrap(), calls)
}

#[tokio::test(start_paused = true)]
async fn a_slow_restore_point_is_taken_once() {
    let (client, calls) = client_of_slow_brokers(20);
    let answer = client.operations().create_restore_point().await;
    let answer = answer.unwrap_err().to_string();
    assert!(answer.contains(ANSWER), "{answer}");
    assert_eq!(calls.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_check_of_the_bucket_runs_once() {
    let (client, calls) = client_of_slow_brokers(20);
    let request = VerifyBucketRequest::default();
    let answer = client.operations().verify_bucket(&request).await;
    let answer = answer.unwrap_err().to_string();
    assert!(answer.contains(ANSWER), "{answer}");
    assert_eq!(calls.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn the_lookup_of_a_leader_gets_its_answer_if_all_brokers_are_slow() {
    let (client, _) = client_of_slow_brokers(3);
    let config = ProducerConfig {
        idempotent: false,
        ..ProducerConfig::default()
    };
    let producer = client.producer(config).await.unwrap();
    let answer = producer.send(Record::new("t").value("a")).await;
    let answer = answer.unwrap_err().to_string();
    assert!(answer.contains(ANSWER), "{answer}");
}

#[tokio::test(start_paused = true)]
async fn a_check_that_waits_for_a_follower_is_made_once() {
    let (client, calls) = client_of_slow_brokers(2);
    let health = client.admin().check_health().await.unwrap_err();
    let resilience = client.operations().resilience().await.unwrap_err();
    for answer in [health, resilience] {
        assert!(answer.to_string().contains(ANSWER), "{answer}");
    }
    assert_eq!(calls.load(Ordering::Relaxed), 2);
}

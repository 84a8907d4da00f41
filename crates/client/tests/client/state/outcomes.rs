//! The state follows the outcome of its transaction, also if the worker does not learn it.

use std::{convert::Infallible, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_client::{Client, ClientConfig};
use quipu_testing::TestCluster;
use tokio::net::TcpListener;
use tonic::{
    Status,
    body::Body,
    transport::{Endpoint, Server, server::TcpIncoming},
};
use tower::{ServiceExt, service_fn};

use super::{
    counting::{cluster, counts, processed, send, start},
    eventually,
};

const ID: &str = "counter";

/// What happens to the calls that end a transaction.
#[derive(Clone, Copy, Debug)]
struct Fault {
    is_aborted: bool,
    is_answered: bool,
}

/// Returns a client whose calls pass a proxy with a fault.
async fn proxied(cluster: &TestCluster, fault: Arc<Mutex<Option<Fault>>>) -> Client {
    let channel = |to| {
        let endpoint = Endpoint::from_shared(format!("http://{to}"));
        endpoint.unwrap().connect_lazy()
    };
    let (node, direct) = (channel(cluster.brokers()), cluster.client());
    let proxy = service_fn(move |request: http::Request<Body>| {
        let is_end = request.uri().path().ends_with("Transactions/End");
        let fault = fault.lock().filter(|_| is_end);
        let (node, direct) = (node.clone(), direct.clone());
        async move {
            if fault.is_some_and(|it| it.is_aborted) {
                // This fails once the transaction has ended.
                drop(direct.transactions().abort(ID).await);
            }
            let response = node.oneshot(request).await.ok();
            let response = response.filter(|_| fault.is_none_or(|it| it.is_answered));
            Ok::<_, Infallible>(response.unwrap_or_else(|| Status::unavailable("lost").into_http()))
        }
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(Server::builder().serve_with_incoming(proxy, TcpIncoming::from(listener)));
    let config = ClientConfig {
        request_timeout: Duration::from_secs(3),
        ..ClientConfig::new(&cluster.brokers())
    };
    Client::with_channels(config, move |_| channel(address.clone())).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_counts_once_after_an_abort_and_after_each_unknown_outcome() {
    let cluster = cluster(1, 1).await;
    let (client, switch) = (cluster.client(), Arc::default());
    let worker = start(&proxied(&cluster, Arc::clone(&switch)).await, ID).await;
    let mut sent = 0;
    for (is_aborted, is_answered) in [(true, true), (false, false), (true, false)] {
        let before = worker.statistics();
        *switch.lock() = Some(Fault {
            is_aborted,
            is_answered,
        });
        send(&client, &["x"]).await;
        eventually(async || worker.statistics().failed_transactions > before.failed_transactions)
            .await;
        *switch.lock() = None;
        let committed = worker.statistics().committed_transactions;
        send(&client, &["x"]).await;
        sent += 2;
        processed(&client, sent).await;
        eventually(async || worker.statistics().committed_transactions > committed).await;
        assert_eq!(counts(&cluster).await["ada"], Vec::from_iter(1..=sent));
        if is_answered {
            assert_eq!(worker.statistics().restored_records, 0, "undone in memory");
        }
    }
    worker.close().await.unwrap();
}

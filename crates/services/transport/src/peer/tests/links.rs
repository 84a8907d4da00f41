//! Tests connecting and reconnecting, announcements, and the calls of a broken or unresponsive
//! link.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use quipu_model::{LeaderEpoch, LogId, NodeId, Term, TimestampMs, Vote};
use quipu_proto::peer::v1::{
    Answer, Answers, AppendAnswer, Done, Hello, LogId as WireId, Requests, TimeAnswer, answer,
    append_answer,
    peer_server::{Peer, PeerServer},
};
use quipu_replication::{AppendRequest, TransferRequest, Transport, TransportError, VoteRequest};
use quipu_storage::{LogEntry, Payload, Revision};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;

use super::{
    MAX_LINK_BYTES, NOW, PeerLinks, TEST_TIMEOUT, TestHost, batch, key, listen, revisions,
};
use crate::{clock::ClockProblem, connector::Connector};

const NODE_2: NodeId = NodeId::new(2);

/// Creates the links of node 1, with node 2 at `address`.
fn links(host: &Arc<TestHost>, address: SocketAddr) -> Arc<PeerLinks> {
    let links = PeerLinks::new(NodeId::new(1), MAX_LINK_BYTES, Connector::new(None));
    links.set_peers(HashMap::from([(NODE_2, address.to_string())]));
    links.start(Arc::clone(host) as _);
    links
}

async fn ask(links: &PeerLinks, timeout: Duration) -> Result<(), TransportError> {
    let data = VoteRequest {
        candidate: Vote::default(),
        last: None,
        transfer: false,
    };
    let request = quipu_replication::Request::Vote(data);
    let asked = links.call(NODE_2, key(), request, timeout).await;
    asked.map(drop)
}

/// Sends requests until the reason for the missing link is known, and returns it.
async fn link_error(links: &PeerLinks) -> String {
    let asking = async {
        loop {
            let error = ask(links, TEST_TIMEOUT).await.unwrap_err().to_string();
            if !error.contains("yet") {
                return error;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, asking).await.unwrap()
}

pub(super) fn request(entries: usize, bytes: usize) -> AppendRequest {
    let entry = |index| LogEntry {
        id: LogId::new(1, index),
        payload: Payload::Stamped(batch(bytes)),
    };
    AppendRequest {
        leader: Vote {
            term: Term::new(1),
            node: NodeId::new(1),
            committed: true,
        },
        previous: None,
        committed: None,
        entries: (0..entries as u64).map(entry).collect(),
    }
}

/// Introduces a configuration error between node 1 and node 2.
type Misconfigure = fn(&TestHost, &TestHost);

#[tokio::test]
async fn linked_nodes_compare_their_clocks() {
    let an_hour_ahead = TimestampMs::new(NOW.get() + 3_600_000);
    let (one, two) = (TestHost::new(1), TestHost::at(2, an_hour_ahead));
    one.clock.set_others(&[NODE_2].into());
    let (address, stop) = listen(&two, None).await;
    let links = links(&one, address);
    one.wait_for_connection(2, true).await;
    let apart = ClockProblem::NoMajority(3_600_000);
    assert_eq!(one.clock.problem(), Some(apart));
    stop.cancel();
    links.shutdown().await;
}

#[tokio::test]
async fn removed_node_is_disconnected_with_the_reason() {
    let (caller, host) = (TestHost::new(1), TestHost::new(2));
    let (address, stop) = listen(&host, None).await;
    let links = links(&caller, address);
    caller.wait_for_connection(2, true).await;
    host.removed
        .send_modify(|removed| removed.extend([NodeId::new(1)]));
    caller.wait_for_connection(2, false).await;
    let reason = "node 1 was removed".to_owned();
    assert_eq!(caller.wait_for_rejection().await, (NODE_2, reason.into()));
    links.shutdown().await;
    stop.cancel();
}

#[tokio::test]
async fn node_with_an_older_copy_learns_which_revision_it_lacks() {
    let (one, two) = (TestHost::new(1), TestHost::new(2));
    let newest = Revision { number: 2, id: 7 };
    two.remembered
        .send_modify(|remembered| remembered.extend([(NodeId::new(1), newest)]));
    let (address, stop) = listen(&two, None).await;
    let links = links(&one, address);
    let (by, rejection) = one.wait_for_rejection().await;
    assert_eq!((by, rejection.missing_revision), (NODE_2, Some(newest)));
    assert!(!one.connected.borrow().values().any(|connected| *connected));
    links.shutdown().await;
    stop.cancel();
}

#[tokio::test]
async fn connected_nodes_learn_new_revisions() {
    let (one, two) = (TestHost::new(1), TestHost::new(2));
    let (address, stop) = listen(&two, None).await;
    let links = links(&one, address);
    one.wait_for_connection(2, true).await;
    let next = revisions(&[1, 2]);
    let newest = next.as_ref().unwrap().newest();
    one.identity.lock().revisions = next;
    links.exchange_hellos();
    let mut remembered = two.remembered.subscribe();
    let learned = remembered.wait_for(|nodes| nodes.get(&NodeId::new(1)) == Some(&newest));
    tokio::time::timeout(TEST_TIMEOUT, learned)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(one.connected.borrow().get(&NODE_2), Some(&true));
    links.shutdown().await;
    stop.cancel();
}

#[tokio::test]
async fn mismatched_nodes_do_not_connect() {
    let wrong: [(Misconfigure, &str); 5] = [
        (
            |one, _| one.identity.lock().cluster_id = Some(Uuid::from_bytes([1; 16])),
            "another cluster",
        ),
        (
            |_, two| two.known.lock().extend([(NodeId::new(1), [0; 16])]),
            "node 1 has another data directory",
        ),
        (
            |one, _| one.known.lock().extend([(NODE_2, [0; 16])]),
            "node 2 has another data directory",
        ),
        (
            |_, two| two.identity.lock().node = NodeId::new(3),
            "this is node 3, but node 1 looks for node 2",
        ),
        (
            |one, _| one.identity.lock().node = NODE_2,
            "two nodes have the id 2",
        ),
    ];
    for (set, reported) in wrong {
        let (one, two) = (TestHost::new(1), TestHost::new(2));
        set(&one, &two);
        let (address, _stop) = listen(&two, None).await;
        let links = links(&one, address);
        let error = link_error(&links).await;
        assert!(error.contains(reported), "{error}");
        assert!(!one.connected.borrow().values().any(|connected| *connected));
        links.shutdown().await;
    }
}

#[tokio::test]
async fn nodes_without_a_cluster_id_connect() {
    let (one, two) = (TestHost::new(1), TestHost::new(2));
    one.identity.lock().cluster_id = None;
    let (address, _stop) = listen(&two, None).await;
    let links = links(&one, address);
    one.wait_for_connection(2, true).await;
    let error = ask(&links, TEST_TIMEOUT).await.unwrap_err().to_string();
    assert!(error.contains("no replica of"), "{error}");
    links.shutdown().await;
    one.wait_for_connection(2, false).await;
}

#[tokio::test]
async fn node_is_dialed_at_its_new_address() {
    let (one, two) = (TestHost::new(1), TestHost::new(2));
    let (old, stop) = listen(&two, None).await;
    let links = links(&one, old);
    one.wait_for_connection(2, true).await;
    stop.cancel();
    one.wait_for_connection(2, false).await;
    let (new, _stop) = listen(&two, None).await;
    links.set_peers(HashMap::from([(NODE_2, new.to_string())]));
    one.wait_for_connection(2, true).await;
    links.set_peers(HashMap::new());
    assert_eq!(one.connected.borrow().get(&NODE_2), Some(&false));
    let error = ask(&links, TEST_TIMEOUT).await.unwrap_err().to_string();
    assert!(error.contains("not known"), "{error}");
    links.shutdown().await;
}

#[tokio::test]
async fn led_groups_are_announced_to_connected_nodes() {
    let (one, two) = (TestHost::new(1), TestHost::new(2));
    one.leads.store(true, Ordering::Relaxed);
    let (address, _stop) = listen(&two, None).await;
    let links = links(&one, address);
    let mut announced_leaders = two.announced_leaders.subscribe();
    for (epoch, count) in [(1, 1), (5, 2)] {
        let all = announced_leaders.wait_for(|announced_leaders| announced_leaders.len() == count);
        let all = tokio::time::timeout(TEST_TIMEOUT, all)
            .await
            .unwrap()
            .unwrap();
        let led = vec![(key(), LeaderEpoch::new(epoch))];
        assert_eq!(all.last(), Some(&(NodeId::new(1), led)));
        drop(all);
        links.announce(vec![(key(), LeaderEpoch::new(5))]);
    }
    links.shutdown().await;
}

#[tokio::test]
async fn full_disk_is_announced_to_connected_nodes() {
    let (one, two) = (TestHost::new(1), TestHost::new(2));
    one.disk_full.store(true, Ordering::Relaxed);
    let (address, _stop) = listen(&two, None).await;
    let links = links(&one, address);
    let mut full = two.full.subscribe();
    for is_full in [true, false] {
        let learned = full.wait_for(|full| full.contains(&NodeId::new(1)) == is_full);
        tokio::time::timeout(TEST_TIMEOUT, learned)
            .await
            .unwrap()
            .unwrap();
        links.announce_disk_full(false);
    }
    links.shutdown().await;
}

#[tokio::test]
async fn process_exit_is_reported_once() {
    let (one, two) = (TestHost::new(1), TestHost::new(2));
    let (address, mut stop) = listen(&two, None).await;
    let links = links(&one, address);
    let mut exited_nodes = one.exited_nodes.subscribe();
    for count in 1..=2 {
        one.wait_for_connection(2, true).await;
        assert_eq!(exited_nodes.borrow().len(), count - 1, "it lives");
        stop.cancel();
        let reported = exited_nodes.wait_for(|exited_nodes| exited_nodes.len() == count);
        let reported = tokio::time::timeout(TEST_TIMEOUT, reported)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(reported.last(), Some(&NODE_2));
        drop(reported);
        // The node reconnects repeatedly and is refused. Until every link was refused once, the
        // error may still describe the broken link.
        let refused = async {
            while !link_error(&links).await.contains("refused") {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, refused).await.unwrap();
        (_, stop) = listen(&two, Some(address)).await;
    }
    links.shutdown().await;
}

type Script = fn(Requests) -> Result<Option<Answers>, Status>;

/// A fake node 2, which sends a hello, the answers to pings, and scripted answers.
struct Scripted {
    script: Script,
}

impl Peer for Scripted {
    type LinkStream = stream::BoxStream<'static, Result<Answers, Status>>;

    async fn link(
        &self,
        requests: Request<Streaming<Requests>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let script = self.script;
        let hello = Hello {
            version: 1,
            node_id: 2,
            target_node_id: 1,
            directory_id: Bytes::from_static(&[2; 16]),
            cluster_id: None,
            // Earlier versions send no revisions.
            revisions: None,
            ..Hello::default()
        };
        let answers = requests.into_inner().filter_map(move |requests| {
            let answers = requests.and_then(|requests| match requests.hello {
                Some(_) => Ok(Some(Answers {
                    hello: Some(hello.clone()),
                    ..Answers::default()
                })),
                None if requests.time_asked.is_none() => script(requests),
                None => {
                    let time = requests.time_asked.map(|time_asked| TimeAnswer {
                        time_asked,
                        ..TimeAnswer::default()
                    });
                    let scripted = match requests.requests.is_empty() {
                        true => None,
                        false => script(requests)?,
                    };
                    Ok(Some(Answers {
                        time,
                        ..scripted.unwrap_or_default()
                    }))
                }
            });
            futures::future::ready(answers.transpose())
        });
        Ok(Response::new(answers.boxed()))
    }
}

/// Returns links to a fake node 2 that runs the script.
async fn scripted(script: Script) -> Arc<PeerLinks> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let incoming = stream::unfold(listener, |listener| async {
        let accepted = listener.accept().await.map(|(stream, _)| stream);
        Some((accepted, listener))
    });
    let service = PeerServer::new(Scripted { script }).max_decoding_message_size(64 << 20);
    let server = tonic::transport::Server::builder()
        .add_service(service)
        .serve_with_incoming(incoming);
    tokio::spawn(server);
    let host = TestHost::new(1);
    let links = links(&host, address);
    host.wait_for_connection(2, true).await;
    links
}

const CONFLICT: AppendAnswer = AppendAnswer {
    outcome: Some(append_answer::Outcome::Conflict(WireId {
        term: 1,
        index: 1,
    })),
};

fn answer(call: u64, kind: answer::Kind) -> Answers {
    Answers {
        answers: vec![Answer {
            call,
            kind: Some(kind),
        }],
        ..Answers::default()
    }
}

#[tokio::test]
async fn unresponsive_follower_times_out_with_few_requests() {
    let links = scripted(|_| Ok(None)).await;
    let read = Arc::<AtomicUsize>::default();
    let counted = Arc::clone(&read);
    let requests = stream::repeat_with(move || {
        counted.fetch_add(1, Ordering::Relaxed);
        request(1, 1 << 20)
    });
    let soon = Duration::from_millis(500);
    let answers = links.append(NODE_2, key(), requests.boxed(), soon).await;
    let answers: Vec<_> = answers.unwrap().collect().await;
    let error = answers[0].as_ref().unwrap_err().to_string();
    assert!(error.contains("did not answer within 500ms"), "{error}");
    assert_eq!(answers.len(), 1);
    assert!(read.load(Ordering::Relaxed) <= 9, "{read:?} were read");

    // A call without unanswered requests does not time out.
    let idle = links.append(NODE_2, key(), stream::pending().boxed(), Duration::ZERO);
    assert!(idle.await.unwrap().next().now_or_never().is_none());

    let data = TransferRequest {
        leader: Vote::default(),
        to: NODE_2,
        last: None,
    };
    let request = quipu_replication::Request::Transfer(data);
    let unanswered = links.call(NODE_2, key(), request, Duration::from_millis(10));
    let error = unanswered.await.unwrap_err().to_string();
    assert!(error.contains("no answer within 10ms"), "{error}");
    links.shutdown().await;
}

#[tokio::test]
async fn requests_are_dropped_with_their_responses() {
    let links = scripted(|_| Ok(None)).await;
    let held = Arc::new(());
    let in_requests = Arc::clone(&held);
    let requests = stream::iter([request(1, 10)]).chain(stream::pending());
    let requests = requests.inspect(move |_| drop(Arc::clone(&in_requests)));
    let answers = links.append(NODE_2, key(), requests.boxed(), Duration::from_secs(60));
    let mut answers = answers.await.unwrap();
    assert!(answers.next().now_or_never().is_none());
    assert_eq!(Arc::strong_count(&held), 2);
    drop(answers);
    assert_eq!(Arc::strong_count(&held), 1);
    links.shutdown().await;
}

#[tokio::test]
async fn broken_link_fails_its_calls() {
    let links = scripted(|_| Err(Status::unavailable("gone"))).await;
    let one = stream::iter([request(1, 10)]).chain(stream::pending());
    let answers = links
        .append(NODE_2, key(), one.boxed(), TEST_TIMEOUT)
        .await
        .unwrap();
    let beats = stream::iter([request(0, 0)]).boxed();
    let beat = links
        .append(NODE_2, key(), beats, TEST_TIMEOUT)
        .await
        .unwrap();
    for answers in [answers, beat] {
        let ended: Vec<_> = answers.collect().await;
        let error = ended[0].as_ref().unwrap_err().to_string();
        assert!(error.contains("the link broke: gone"), "{error}");
        assert_eq!(ended.len(), 1);
    }
    let error = ask(&links, TEST_TIMEOUT).await.unwrap_err().to_string();
    assert!(error.contains("gone"), "{error}");
    links.shutdown().await;
}

#[tokio::test]
async fn unexpected_answers_break_the_link() {
    for (script, reported) in [
        (
            (|_| Ok(Some(answer(77, answer::Kind::Done(Done {}))))) as Script,
            "call 77, which does not exist",
        ),
        (
            |_| {
                let mut twice = answer(1, answer::Kind::Append(CONFLICT));
                twice.answers.push(twice.answers[0].clone());
                Ok(Some(twice))
            },
            "too many answers to call 1",
        ),
    ] {
        let links = scripted(script).await;
        let requests = stream::iter([request(1, 10)]).chain(stream::pending());
        let answers = links
            .append(NODE_2, key(), requests.boxed(), TEST_TIMEOUT)
            .await;
        let answers: Vec<_> = answers.unwrap().collect().await;
        let error = answers.last().unwrap().as_ref().unwrap_err().to_string();
        assert!(error.contains(reported), "{error}");
        links.shutdown().await;
    }
}

/// Starts a proxy between two nodes. Once `silent` is cancelled, it forwards nothing but keeps its
/// connections open.
async fn proxy(to: SocketAddr, silent: CancellationToken) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut near, _) = listener.accept().await.unwrap();
            let mut far = TcpStream::connect(to).await.unwrap();
            let silent = silent.clone();
            tokio::spawn(async move {
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                    () = silent.cancelled() => std::future::pending().await,
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn keepalive_detects_an_unresponsive_node() {
    let (one, two) = (TestHost::new(1), TestHost::new(2));
    let (address, _stop) = listen(&two, None).await;
    let silent = CancellationToken::new();
    let links = links(&one, proxy(address, silent.clone()).await);
    one.wait_for_connection(2, true).await;
    silent.cancel();
    one.wait_for_connection(2, false).await;
    links.shutdown().await;
}

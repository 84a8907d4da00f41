//! Tests the data links to a distant node, with real HTTP/2 under a paused clock.

use std::{
    collections::HashMap,
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::{
    StreamExt,
    channel::mpsc,
    future::{BoxFuture, join, join_all, ready},
    stream::BoxStream,
};
use http::Uri;
use parking_lot::Mutex;
use quipu_model::{LogId, NodeId, PartitionId, PartitionKey, RecordBatch, Vote};
use quipu_proto::peer::v1::{
    Answer, Answers, Requests, TimeAnswer, answer,
    peer_server::{Peer, PeerServer},
    request::Kind,
};
use quipu_replication::{AppendRequest, AppendResponse, AppendResponseStream, Transport};
use quipu_storage::{LogEntry, Payload};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    time::{Instant, sleep, sleep_until},
};
use tonic::{Request, Response, Status, Streaming};
use tower::BoxError;

use super::{
    super::{
        connection::{Io, Network},
        convert::to_append_answer,
        hello::new_hello,
        max_link_bytes,
    },
    Host, PeerLinks, TEST_TIMEOUT, TestHost, batch, key,
};

const ROUND_TRIP: Duration = Duration::from_millis(400);
const WINDOW_BYTES: u32 = 2 << 20;
const BATCH_BYTES: usize = 64 << 10;

/// A network that delays all bytes.
#[derive(Debug)]
struct Path {
    accepted: mpsc::UnboundedSender<Result<DuplexStream, Infallible>>,
    /// The bandwidth of each connection.
    bytes_per_second: f64,
    connections: Arc<AtomicUsize>,
}

impl Network for Path {
    fn socket(&self, _: Uri, _: Duration) -> BoxFuture<'_, Result<Box<dyn Io>, BoxError>> {
        let ((client, near), (far, server)) = (duplex(BATCH_BYTES), duplex(BATCH_BYTES));
        let (near, far, rate) = (split(near), split(far), self.bytes_per_second);
        let connections = Arc::clone(&self.connections);
        tokio::spawn(async move {
            connections.fetch_add(1, Relaxed);
            join(carry(near.0, far.1, rate), carry(far.0, near.1, rate)).await;
            connections.fetch_sub(1, Relaxed);
        });
        self.accepted.unbounded_send(Ok(server)).unwrap();
        Box::pin(ready(Ok(Box::new(client) as Box<dyn Io>)))
    }
}

async fn carry(mut from: ReadHalf<DuplexStream>, mut to: WriteHalf<DuplexStream>, rate: f64) {
    let (sender, mut on_the_way) = mpsc::unbounded::<(Instant, Vec<u8>)>();
    let reading = async move {
        let (mut buffer, mut sent_at) = (vec![0; BATCH_BYTES], Instant::now());
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            sent_at = sent_at.max(Instant::now()) + Duration::from_secs_f64(length as f64 / rate);
            drop(sender.unbounded_send((sent_at, buffer[..length].to_vec())));
        }
    };
    let writing = async move {
        while let Some((sent_at, bytes)) = on_the_way.next().await {
            sleep_until(sent_at + ROUND_TRIP / 2).await;
            drop(to.write_all(&bytes).await);
        }
        drop(to.shutdown().await);
    };
    join(reading, writing).await;
}

/// A node that answers each append with the number of those that its group has sent before.
#[derive(Default)]
struct Follower(Arc<Mutex<HashMap<u32, u64>>>);

impl Peer for Follower {
    type LinkStream = BoxStream<'static, Result<Answers, Status>>;

    async fn link(
        &self,
        requests: Request<Streaming<Requests>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let (appended, mut groups) = (Arc::clone(&self.0), HashMap::<u64, u32>::new());
        let hello = new_hello(&TestHost::new(2).identity(), NodeId::new(1));
        let respond = move |message: Result<Requests, Status>| -> Result<Answers, Status> {
            let (message, mut answers) = (message?, Vec::new());
            for request in message.requests {
                let call = request.call;
                groups.extend(request.group.map(|it| (call, it.partition)));
                if let Some(Kind::Append(_)) = request.kind {
                    let mut appended = appended.lock();
                    let count = appended.entry(groups[&call]).or_default();
                    let kind = Some(answer::Kind::Append(to_append_answer(matched(*count))));
                    answers.push(Answer { call, kind });
                    *count += 1;
                }
            }
            Ok(Answers {
                hello: message.hello.map(|_| hello.clone()),
                answers,
                time: message.time_asked.map(|time_asked| TimeAnswer {
                    time_asked,
                    ..TimeAnswer::default()
                }),
            })
        };
        Ok(Response::new(requests.into_inner().map(respond).boxed()))
    }
}

fn matched(index: u64) -> AppendResponse {
    AppendResponse::Matched(Some(LogId::new(1, index)))
}

struct Group {
    requests: mpsc::UnboundedSender<AppendRequest>,
    responses: AppendResponseStream,
    appended: u64,
}

impl Group {
    async fn append(&mut self, batch: &RecordBatch, count: u64) {
        let indexes = self.appended..self.appended + count;
        self.appended += count;
        for index in indexes.clone() {
            let (id, payload) = (LogId::new(1, index), Payload::Stamped(batch.clone()));
            let request = AppendRequest {
                leader: Vote::default(),
                previous: None,
                committed: None,
                entries: vec![LogEntry { id, payload }],
            };
            self.requests.unbounded_send(request).unwrap();
        }
        for index in indexes {
            let response = self.responses.next().await.unwrap().unwrap();
            assert_eq!(response, matched(index));
        }
    }
}

/// A node with the default memory that leads 32 groups.
struct Leader {
    links: Arc<PeerLinks>,
    groups: Vec<Group>,
    connections: Arc<AtomicUsize>,
}

impl Leader {
    async fn connect(bytes_per_second: f64) -> Self {
        let (accepted, incoming) = mpsc::unbounded::<Result<DuplexStream, Infallible>>();
        let server = tonic::transport::Server::builder()
            .max_frame_size(1 << 20)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(2 * WINDOW_BYTES)
            .add_service(PeerServer::new(Follower::default()))
            .serve_with_incoming(incoming);
        tokio::spawn(server);
        let connections = Arc::<AtomicUsize>::default();
        let path = Arc::new(Path {
            accepted,
            bytes_per_second,
            connections: Arc::clone(&connections),
        });
        let (host, follower) = (TestHost::new(1), NodeId::new(2));
        let links = PeerLinks::over(path, NodeId::new(1), max_link_bytes(512 << 20));
        links.set_peers(HashMap::from([(follower, "follower.invalid".to_owned())]));
        links.start(Arc::clone(&host) as _);
        host.wait_for_connection(2, true).await;
        let mut groups = Vec::new();
        for partition in (0..32).map(PartitionId::new) {
            let (requests, sent) = mpsc::unbounded::<AppendRequest>();
            let group = PartitionKey { partition, ..key() };
            let responses = links.append(follower, group, sent.boxed(), TEST_TIMEOUT);
            groups.push(Group {
                requests,
                responses: responses.await.unwrap(),
                appended: 0,
            });
        }
        Self {
            links,
            groups,
            connections,
        }
    }

    /// Sends so many windows of batches, and returns the round trips that they took.
    async fn append(&mut self, windows: u64) -> f64 {
        let (batch, began) = (batch(BATCH_BYTES), Instant::now());
        join_all(self.groups.iter_mut().map(|it| it.append(&batch, windows))).await;
        began.elapsed().div_duration_f64(ROUND_TRIP)
    }
}

#[tokio::test(start_paused = true)]
async fn a_distant_node_gets_several_windows_in_a_round_trip_and_each_group_in_order() {
    let mut leader = Leader::connect(f64::INFINITY).await;
    leader.append(50).await;
    let round_trips = leader.append(20).await;
    println!("20 windows took {round_trips} round trips");
    // The memory allows a little more than five windows.
    assert!((3.5..7.0).contains(&round_trips), "{round_trips}");

    // The links close when they are no longer needed, and no group sees an error.
    sleep(Duration::from_secs(180)).await;
    assert_eq!(leader.connections.load(Relaxed), 3);
    leader.append(1).await;
    leader.links.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_narrow_link_stays_alone() {
    let mut leader = Leader::connect(3e6 / 8.0).await;
    leader.append(6).await;
    assert_eq!(leader.connections.load(Relaxed), 3);
    leader.links.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_that_a_request_waits_for_does_not_linger() {
    let leader = Leader::connect(f64::INFINITY).await;
    let mut times = Vec::new();
    for append in [PeerLinks::append, PeerLinks::append_urgently] {
        // A ping would take a lingering heartbeat with it, so the slowest of several counts.
        let mut slowest = Duration::ZERO;
        for _ in 0..5 {
            let (beat, began) = (
                futures::stream::iter([super::links::request(0, 0)]),
                Instant::now(),
            );
            let answers = append(
                &leader.links,
                NodeId::new(2),
                key(),
                beat.boxed(),
                TEST_TIMEOUT,
            );
            answers.await.unwrap().next().await.unwrap().unwrap();
            slowest = slowest.max(began.elapsed());
        }
        times.push(slowest);
    }
    assert!(times[0] >= times[1] + Duration::from_millis(9), "{times:?}");
    leader.links.shutdown().await;
}

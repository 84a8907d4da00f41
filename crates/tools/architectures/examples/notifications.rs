//! Notifications by e-mail, push and web socket: see `docs/architectures/notifications.md`.
//!
//! ```sh
//! cargo run --example notifications
//! ```

mod common;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use anyhow::{Result, ensure};
use axum::{
    Router,
    extract::{
        Path, State,
        ws::{Message, WebSocket, WebSocketUpgrade},
    },
    response::Response,
    routing::get,
};
use futures::{StreamExt, future::try_join_all};
use quipu_client::{
    Assignment, Client, ConsumerConfig, Offset, ProducerConfig, StartOffset, partition_for_key,
};
use serde::{Deserialize, Serialize};
use tokio::{fs, net::TcpListener, time::sleep};
use tokio_tungstenite::connect_async;

use crate::common::{
    delivery::{serve_webhook, work},
    json::{decode, read_all, send},
    launch::{Architecture, Env, PARTITIONS, topic},
    machine::{self, Machine, Output},
    provider::{Provider, effects},
    trace,
};

/// The key of all topics is the user.
const REQUESTS: &str = "notify.requests";
const EMAIL: &str = "notify.email";
const PUSH: &str = "notify.push";
const FEED: &str = "notify.feed";

const USERS: [&str; 3] = ["ada", "bob", "eve"];
/// The file in which the gateway publishes its address. It takes the place of a DNS name.
const GATEWAY_FILE: &str = "gateway.address";
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);

#[tokio::main]
async fn main() -> Result<()> {
    let architecture = Architecture {
        topics: [REQUESTS, EMAIL, PUSH, FEED].map(topic).into(),
        queues: &[EMAIL, PUSH],
        services: &["router", "email", "push", "gateway", "browser"],
        source: "app",
        inputs: 6,
    };
    let run = async |role: &str, env: &Env| match role {
        "app" => app(env).await,
        "router" => machine::run::<Preferences>(&env.client, role, REQUESTS).await,
        "email" => email(env).await,
        "push" => push(env).await,
        "gateway" => gateway(env).await,
        "browser" => browser(env).await,
        _ => check(env).await,
    };
    architecture.launch(run).await
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Channel {
    Email,
    Push,
    Socket,
}

impl Channel {
    fn topic(self) -> &'static str {
        match self {
            Self::Email => EMAIL,
            Self::Push => PUSH,
            Self::Socket => FEED,
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Notification {
    id: u64,
    user: String,
}

impl fmt::Display for Notification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "notification {} for {}", self.id, self.user)
    }
}

/// Both kinds share a topic, so the log decides which preferences apply to a notification.
#[derive(Serialize, Deserialize)]
enum Request {
    Prefer(String, Vec<Channel>),
    Notify(Notification),
}

async fn app(env: &Env) -> Result<()> {
    use Channel::{Email, Push, Socket};
    let producer = env.client.producer(ProducerConfig::default()).await?;
    env.generate(async |id| {
        let user = USERS[(id - 1) as usize % USERS.len()];
        let change = match (id, id % 12) {
            (1, _) => Some(vec![Email, Push, Socket]),
            (2, _) | (_, 11) => Some(vec![Email]),
            (3, _) => Some(vec![Socket]),
            (_, 5) => Some(vec![Push, Socket]),
            _ => None,
        };
        if let Some(channels) = change {
            let request = Request::Prefer(user.to_owned(), channels);
            send(&producer, REQUESTS, user, request).await?;
        }
        let notification = Notification {
            id,
            user: user.to_owned(),
        };
        let request = Request::Notify(notification.clone());
        send(&producer, REQUESTS, user, request).await?;
        trace("app", notification);
        Ok(())
    })
    .await
}

#[derive(Default)]
struct Preferences {
    channels: BTreeMap<String, Vec<Channel>>,
    seen: BTreeSet<u64>,
}

impl Machine for Preferences {
    type Input = Request;

    fn apply(&mut self, request: Request, output: &mut Output) {
        match request {
            Request::Prefer(user, channels) => {
                output.note(format!("{user} prefers {channels:?}"));
                self.channels.insert(user, channels);
            }
            // An application that has crashed may send a notification again.
            Request::Notify(notification) if self.seen.contains(&notification.id) => {}
            Request::Notify(notification) => {
                self.seen.insert(notification.id);
                for channel in self.channels.get(&notification.user).into_iter().flatten() {
                    output.send(channel.topic(), &notification.user, &notification);
                }
            }
        }
    }
}

async fn email(env: &Env) -> Result<()> {
    let provider = Provider::open(&env.dir, "email")?;
    let handler = move |notification, _attempt| deliver(provider.clone(), notification);
    work(&env.client, EMAIL, handler).await
}

async fn push(env: &Env) -> Result<()> {
    let provider = Provider::open(&env.dir, "push")?;
    let handler = move |notification| deliver(provider.clone(), notification);
    serve_webhook(&env.client, PUSH, handler).await
}

async fn deliver(provider: Provider<Notification>, notification: Notification) -> Result<()> {
    provider.request(notification.id, notification).await?;
    Ok(())
}

/// A message on a web socket. A browser reconnects with the last `next` that it has stored.
#[derive(Clone, Serialize, Deserialize)]
struct Frame {
    notification: Notification,
    next: u64,
}

impl fmt::Display for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.notification.fmt(f)
    }
}

/// Serves `ws://ADDRESS/USER/OFFSET`. The gateway has no state, so any instance can serve a user.
async fn gateway(env: &Env) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    fs::write(env.dir.join(GATEWAY_FILE), address).await?;
    let routes = Router::new().route("/{user}/{offset}", get(upgrade));
    Ok(axum::serve(listener, routes.with_state(env.client.clone())).await?)
}

async fn upgrade(
    State(client): State<Client>,
    Path((user, offset)): Path<(String, u64)>,
    request: WebSocketUpgrade,
) -> Response {
    request.on_upgrade(async move |socket| {
        if let Err(error) = stream_feed(&client, &user, offset, socket).await {
            trace("gateway", format!("closed the socket of {user}: {error}"));
        }
    })
}

async fn stream_feed(client: &Client, user: &str, from: u64, mut socket: WebSocket) -> Result<()> {
    let partition = partition_for_key(user.as_bytes(), PARTITIONS);
    let start = StartOffset::Offset(Offset::new(from));
    let mut feed = client.consumer(ConsumerConfig::default());
    feed.assign([Assignment::new(FEED, partition, start)])
        .await?;
    loop {
        let record = tokio::select! {
            Some(record) = feed.recv() => record?,
            received = socket.recv() => match received {
                Some(Ok(_)) => continue,
                _ => return Ok(()),
            },
        };
        if record.key.as_deref() == Some(user.as_bytes()) {
            let (notification, next) = (decode(&record)?, record.offset.get() + 1);
            let frame = serde_json::to_string(&Frame { notification, next })?;
            socket.send(Message::text(frame)).await?;
        }
    }
}

/// Simulates one browser for each user.
async fn browser(env: &Env) -> Result<()> {
    let screen = Provider::open(&env.dir, "browser")?;
    let browsers = USERS.map(|user| follow_feed(env, user, &screen));
    try_join_all(browsers).await.map(drop)
}

async fn follow_feed(env: &Env, user: &str, screen: &Provider<Frame>) -> Result<()> {
    let shown: Vec<Frame> = effects(&env.dir, "browser")?;
    let last = shown.iter().rfind(|it| it.notification.user == user);
    let mut next = last.map_or(0, |frame| frame.next);
    loop {
        if let Ok(address) = fs::read_to_string(env.dir.join(GATEWAY_FILE)).await
            && let Ok((mut socket, _)) =
                connect_async(format!("ws://{address}/{user}/{next}")).await
        {
            while let Some(Ok(message)) = socket.next().await {
                let frame: Frame = serde_json::from_str(message.to_text()?)?;
                ensure!(frame.next > next, "the gateway has repeated {frame}");
                next = frame.next;
                screen.request(format!("{user}/{next}"), frame).await?;
            }
        }
        sleep(RECONNECT_BACKOFF).await;
    }
}

/// Compares the deliveries of each channel with the requests and the preferences in the log.
async fn check(env: &Env) -> Result<()> {
    let (mut preferences, mut wanted) = (BTreeMap::new(), BTreeMap::new());
    for request in read_all(&env.client, REQUESTS).await? {
        match request {
            Request::Prefer(user, channels) => drop(preferences.insert(user, channels)),
            Request::Notify(notification) => {
                let channels = preferences.get(&notification.user).cloned();
                let channels = channels.unwrap_or_default();
                wanted.entry(notification).or_insert(channels);
            }
        }
    }
    let frames: Vec<Frame> = effects(&env.dir, "browser")?;
    let shown: Vec<_> = frames.into_iter().map(|it| it.notification).collect();
    let mut report = format!("{} notifications", wanted.len());
    for (channel, mut delivered) in [
        (Channel::Email, effects(&env.dir, "email")?),
        (Channel::Push, effects(&env.dir, "push")?),
        (Channel::Socket, shown),
    ] {
        delivered.sort();
        let expected = wanted.iter().filter(|it| it.1.contains(&channel));
        let is_exact = expected.map(|it| it.0).eq(&delivered);
        ensure!(is_exact, "{channel:?}: deliveries and preferences differ");
        report += &format!(", {} by {channel:?}", delivered.len());
    }
    trace("check", report + ": each one once, as preferred");
    Ok(())
}

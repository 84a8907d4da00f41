//! Reads the frames of a connection, and passes methods and whole messages to its channels.

use std::{
    collections::HashMap,
    future::poll_fn,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use quipu_broker::api::{MAX_TINY_REQUEST_BYTES, MemoryPermit, Origin, amqp::Message};
use quipu_transport::{ConnectionSlot, HolderShare, Progress, Stream};
use tokio::{
    io::{AsyncReadExt, ReadHalf},
    sync::{Semaphore, mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    channel::{Channel, Command, Publish},
    content::{Content, Incomplete, Reserved},
    error::{Code, Error},
    handshake::{End, Handshake},
    link::{Link, Shared},
    wire::{Frame, Method, PUBLISH, Reply, decode},
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
/// The time for a client to read the last frame.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for a client to complete a message, or to read replies that have piled up.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(120);
/// A publisher that has waited for this long receives `connection.blocked`.
const BLOCKED_DELAY: Duration = Duration::from_secs(1);
/// The memory of the methods that wait for a channel, and of the messages that are not stored yet.
const WINDOW_BYTES: usize = 4 << 20;
const METHOD_BYTES: usize = 256;
/// The limit for the incomplete messages of all channels.
const MAX_INCOMPLETE_BYTES: usize = 2 * Message::MAX_BODY_BYTES;
const LOW_ON_DISK: &str = "low on disk";
const READ_BYTES: usize = 32 << 10;
/// After a pause of the node, timers can fire before the sockets are seen to have heartbeats. A
/// timeout that is this late waits as long again.
const PAUSE_GRACE: Duration = Duration::from_millis(250);

pub(crate) async fn serve(
    shared: Arc<Shared>,
    mut stream: Stream,
    origin: Origin,
    mut slot: Option<ConnectionSlot>,
) {
    let (address, mut buffer) = (origin.address, BytesMut::new());
    let mut handshake = Handshake {
        stream: &mut stream,
        buffer: &mut buffer,
    };
    let opened = tokio::select! {
        opened = Box::pin(timeout(HANDSHAKE_TIMEOUT, handshake.run(&shared, origin, &mut slot))) => opened.unwrap_or(Err(End::Lost)),
        () = shared.api.drain().begun() => Err(End::Lost),
    };
    let closing = async {
        match opened {
            Ok(link) => return Some(link),
            Err(End::Lost) => return None,
            Err(End::Closed) => handshake.send(Reply::CLOSE_OK, |it| it).await.ok()?,
            Err(End::Failed(error)) => {
                tracing::debug!(%address, error = ?error.text(), "an AMQP connection was refused");
                handshake
                    .send(Reply::CLOSE, |it| it.error(&error))
                    .await
                    .ok()?;
            }
        }
        // A socket that closes with unread bytes resets the connection, and hides the reason.
        handshake.stream.read(&mut [0; 256]).await.ok().and(None)
    };
    if let Ok(Some(link)) = timeout(LINGER_TIMEOUT, closing).await {
        let connections = link.calls().metrics().connections.clone();
        connections.inc();
        if let End::Failed(error) = run(Arc::new(link), stream, buffer).await {
            tracing::debug!(%address, error = ?error.text(), "an AMQP connection was closed");
        }
        connections.dec();
    }
}

async fn run(link: Arc<Link>, stream: Stream, buffer: BytesMut) -> End {
    let (socket, mut write_half) = tokio::io::split(stream);
    let mut writing = pin!(
        link.outbox
            .write(&mut write_half, link.terms.heartbeat)
            .fuse()
    );
    let mut reader = Reader {
        stalled: link.calls().stalled_queues(),
        link: Arc::clone(&link),
        socket,
        buffer,
        window: Arc::new(Semaphore::new(WINDOW_BYTES)),
        channels: HashMap::new(),
        tasks: JoinSet::new(),
        incomplete_bytes: 0,
        share: link.shared.arrivals.of(link.session.caller().holder()),
        progress: Progress::default(),
    };
    let api = &link.shared.api;
    let (hold, mut is_dismissed) = (api.drain().hold(), false);
    let end = tokio::select! {
        Err(end) = async { link.metered(pin!(reader.read())).await } => end,
        // The client may have sent its last messages before it went away.
        _ = &mut writing => timeout(LINGER_TIMEOUT, reader.read()).await.map_or(End::Lost, |Err(end)| end),
        error = link.failed() => End::Failed(error),
        () = api.drain().begun() => {
            Code::ConnectionForced.error("the broker is shutting down: connect to another node").into()
        }
        reason = api.dismissal() => {
            is_dismissed = true;
            Code::ConnectionForced.error(reason).into()
        }
    };
    let is_excused = matches!(&end, End::Failed(error) if error.code.is_brokers_fault());
    link.is_excused.store(is_excused, Relaxed);
    let say_farewell = || match &end {
        End::Failed(error) => link.outbox.end_with(Reply::CLOSE, |it| it.error(error)),
        _ => link.outbox.end_with(Reply::CLOSE_OK, |it| it),
    };
    // In a drain, the last confirms come first. A client would publish those messages again.
    if matches!(end, End::Failed(_)) && !api.drain().has_begun() {
        say_farewell();
    }
    let mut ending = pin!(reader.end_channels());
    let ending_while_writing = async {
        tokio::select! {
            socket = &mut ending => socket,
            _ = &mut writing => ending.await,
        }
    };
    let giving_up = async {
        if !is_dismissed {
            let _ = timeout(CLIENT_TIMEOUT, api.stopping()).await;
        }
        sleep(LINGER_TIMEOUT).await;
    };
    let socket = tokio::select! {
        socket = ending_while_writing => Some(socket),
        () = giving_up => None,
    };
    delete_exclusive_queues(&link).await;
    drop(hold);
    say_farewell();
    let lingering = async {
        if !futures::future::FusedFuture::is_terminated(&*writing) {
            writing.await.ok()?;
        }
        // The reply to `connection.close`, or the end of the stream.
        socket?.read(&mut vec![0; READ_BYTES]).await.ok()
    };
    if !matches!(end, End::Lost) {
        let _ = timeout(LINGER_TIMEOUT, lingering).await;
    }
    end
}

async fn delete_exclusive_queues(link: &Link) {
    let queues = std::mem::take(&mut *link.exclusive_queues.lock());
    for queue in queues.into_values() {
        // The queue is gone even after an error. The sweep then removes its entry.
        let _ = link.calls().delete_queue(&queue).await;
    }
}

struct Inlet {
    commands: mpsc::UnboundedSender<Command>,
    content: Content,
}

struct Reader {
    link: Arc<Link>,
    socket: ReadHalf<Stream>,
    buffer: BytesMut,
    window: Arc<Semaphore>,
    stalled: watch::Receiver<usize>,
    channels: HashMap<u16, Inlet>,
    tasks: JoinSet<()>,
    incomplete_bytes: usize,
    /// Counts the incomplete messages, unless they are tiny together.
    share: HolderShare,
    progress: Progress,
}

fn unexpected(expected: &str) -> End {
    Code::UnexpectedFrame
        .error(format!("expected {expected}"))
        .into()
}

fn stalled_error() -> End {
    let text = "a message has stopped arriving, and other clients need its memory: send it again";
    Code::ResourceError.error(text).during(PUBLISH).into()
}

impl Reader {
    async fn read(&mut self) -> Result<std::convert::Infallible, End> {
        loop {
            while let Some((number, frame, size)) =
                decode(&mut self.buffer, self.link.terms.frame_max)?
            {
                self.handle(number, frame, size).await?;
            }
            timeout(CLIENT_TIMEOUT, self.link.outbox.takes_replies())
                .await
                .map_err(|_| End::Lost)?;
            self.fill().await?;
            self.link.throttle().await;
        }
    }

    async fn fill(&mut self) -> Result<(), End> {
        if self.buffer.capacity() - self.buffer.len() < READ_BYTES / 8 {
            self.buffer.reserve(READ_BYTES);
        }
        let silence = self.link.terms.heartbeat.map(|it| Instant::now() + 2 * it);
        let due = |inlet: &Inlet| match &inlet.content {
            Content::AwaitsBody(message) => Some(message.deadline),
            _ => None,
        };
        // An incomplete message holds memory that other clients need.
        let incomplete =
            (self.incomplete_bytes > 0).then(|| self.channels.values().filter_map(due).min());
        let deadline = silence.into_iter().chain(incomplete.flatten()).min();
        loop {
            let reading = self.socket.read_buf(&mut self.buffer);
            let reading = async {
                let Some(deadline) = deadline else {
                    return reading.await;
                };
                let mut reading = pin!(reading);
                match timeout_at(deadline, &mut reading).await {
                    Err(_) if deadline.elapsed() >= PAUSE_GRACE => {
                        timeout_at(Instant::now() + PAUSE_GRACE, reading).await?
                    }
                    read => read?,
                }
            };
            let exceeds_share = || self.share.held() > self.link.shared.api.amqp_memory().free();
            let stalled = poll_fn(|cx| self.progress.poll_stalled(cx, exceeds_share));
            tokio::select! {
                biased;
                Some(ended) = self.tasks.join_next() => ended.map_err(|_| Code::InternalError.error("a channel has failed: the broker's log has the cause"))?,
                count = reading => return match count? {
                    0 => Err(End::Lost),
                    count => {
                        self.progress.note_received(count);
                        Ok(())
                    }
                },
                () = stalled, if self.incomplete_bytes > MAX_TINY_REQUEST_BYTES => return Err(stalled_error()),
            }
        }
    }

    async fn handle(&mut self, number: u16, frame: Frame, size: usize) -> Result<(), End> {
        let content = self
            .channels
            .get_mut(&number)
            .map(|it| std::mem::replace(&mut it.content, Content::None));
        let next = match (frame, content) {
            (Frame::Heartbeat, None) if number == 0 => return Ok(()),
            (Frame::Heartbeat, _) => return Err(unexpected("heartbeats on channel 0 only")),
            (Frame::Method(_, Method::Close), None) if number == 0 => return Err(End::Closed),
            (Frame::Method(id, _), None) if number == 0 => {
                return Err(Code::CommandInvalid
                    .error("unexpected method on channel 0")
                    .during(id)
                    .into());
            }
            (Frame::Method(id, Method::ChannelOpen), known) => {
                return Ok(self
                    .open(number, known.is_some())
                    .map_err(|it| it.during(id))?);
            }
            // Both sides have closed the channel at the same time.
            (Frame::Method(_, Method::ChannelCloseOk), None) => return Ok(()),
            (_, None) => return Err(Code::ChannelError.error("expected 'channel.open'").into()),
            (Frame::Method(id, method), Some(Content::None)) => {
                self.on_method(number, id, method, size).await?
            }
            (
                Frame::Header {
                    body_bytes,
                    properties,
                },
                Some(Content::AwaitsHeader(mut publish)),
            ) => {
                publish.message.properties = properties;
                self.on_header(number, publish, body_bytes).await?
            }
            (Frame::Body(part), Some(Content::AwaitsBody(message))) => {
                self.on_body(number, message, part).await?
            }
            (Frame::Body(part), Some(Content::Discarded(left))) => {
                match left.saturating_sub(part.len() as u64) {
                    0 => Content::None,
                    left => Content::Discarded(left),
                }
            }
            (_, Some(Content::None)) => {
                return Err(unexpected("method frame, got non method frame instead"));
            }
            (_, Some(Content::AwaitsHeader(_))) => {
                return Err(unexpected(
                    "content header for class 60, got non content header frame instead",
                ));
            }
            (_, Some(_)) => {
                return Err(unexpected(
                    "content body, got non content body frame instead",
                ));
            }
        };
        if let Some(inlet) = self.channels.get_mut(&number) {
            inlet.content = next;
        }
        Ok(())
    }

    fn open(&mut self, number: u16, is_open: bool) -> Result<(), Error> {
        let max = self.link.terms.channel_max;
        if is_open {
            return Err(Code::ChannelError.error("second 'channel.open' seen"));
        }
        // A client that does not wait for `close-ok` leaves tasks behind.
        while self.tasks.try_join_next().is_some() {}
        if number > max || self.tasks.len() >= 2 * usize::from(max) {
            return Err(Code::NotAllowed.error(format!(
                "number of channels opened has reached the negotiated channel_max ({max})"
            )));
        }
        let (commands, inbox) = mpsc::unbounded_channel();
        self.link
            .outbox
            .reply(number, Reply::CHANNEL_OPEN_OK, |it| it.blob(""));
        let link = Arc::clone(&self.link);
        let mut running = Box::pin(Channel::run(Arc::clone(&link), number, inbox));
        self.tasks
            .spawn(async move { link.metered(running.as_mut()).await });

        self.channels.insert(
            number,
            Inlet {
                commands,
                content: Content::None,
            },
        );
        Ok(())
    }

    fn pass(&self, number: u16, command: Command) {
        if let Some(inlet) = self.channels.get(&number) {
            // A channel ends early only with an error that closes the connection.
            drop(inlet.commands.send(command));
        }
    }

    async fn take_window(&self, bytes: usize) -> MemoryPermit {
        let taking = Arc::clone(&self.window).acquire_many_owned(bytes.min(WINDOW_BYTES) as u32);
        taking.await.map(MemoryPermit::from).unwrap_or_default()
    }

    /// The window can fill before a queue finds its disk full.
    async fn take_window_for_message(&self, bytes: usize) -> MemoryPermit {
        let mut taking = pin!(self.take_window(bytes));
        let stalling = async {
            drop(self.stalled.clone().wait_for(|count| *count > 0).await);
        };
        tokio::select! {
            biased;
            permit = &mut taking => permit,
            () = stalling => {
                let _blocked = Blocked::new(&self.link, LOW_ON_DISK);
                taking.await
            }
        }
    }

    async fn on_method(
        &mut self,
        number: u16,
        id: (u16, u16),
        method: Method,
        size: usize,
    ) -> Result<Content, Error> {
        if let Method::Publish {
            exchange,
            routing_key,
            mandatory,
            immediate,
        } = method
        {
            if immediate {
                return Err(Code::NotImplemented.error("immediate=true").during(id));
            }
            let message = Message {
                exchange,
                routing_key,
                ..Message::default()
            };
            return Ok(Content::AwaitsHeader(Publish {
                message,
                mandatory,
                memory: MemoryPermit::default(),
            }));
        }
        // A channel that waited could not renew the locks of its open deliveries.
        if matches!(method, Method::Get { .. }) {
            self.link.throttle_fetch().await;
        }
        let is_last = matches!(method, Method::ChannelClose | Method::ChannelCloseOk);
        self.pass(
            number,
            Command::Method(id, method, self.take_window(METHOD_BYTES + size).await),
        );
        if is_last {
            self.channels.remove(&number);
        }
        Ok(Content::None)
    }

    async fn on_header(
        &mut self,
        number: u16,
        publish: Publish,
        body_bytes: u64,
    ) -> Result<Content, Error> {
        let (size, max) = (body_bytes as usize, Message::MAX_BODY_BYTES);
        let reserved = match size <= max {
            true if self.incomplete_bytes + size > MAX_INCOMPLETE_BYTES => {
                return Err(Code::ResourceError
                    .error("too many large messages are incomplete: send each one whole")
                    .during(PUBLISH));
            }
            true => self.reserve(size, publish.message.size() + size).await,
            false => Err(Code::PreconditionFailed.error(format!(
                "message size {body_bytes} is larger than configured max size {max}"
            ))),
        };
        let reserved = match reserved {
            Ok(reserved) => reserved,
            Err(error) => {
                self.pass(
                    number,
                    Command::Refuse(error.during(PUBLISH), self.take_window(METHOD_BYTES).await),
                );
                return Ok(if size == 0 {
                    Content::None
                } else {
                    Content::Discarded(body_bytes)
                });
            }
        };
        if reserved.share.is_some() {
            self.progress.restart();
        }
        self.incomplete_bytes += size;
        let message = Incomplete::new(publish, size, reserved, Instant::now() + CLIENT_TIMEOUT);
        self.on_body(number, message, Bytes::new()).await
    }

    async fn on_body(
        &mut self,
        number: u16,
        mut message: Incomplete,
        part: Bytes,
    ) -> Result<Content, Error> {
        let (size, body) = (message.size, &mut message.body);
        if body.len() + part.len() > size {
            return Err(Code::FrameError
                .error(format!(
                    "the body exceeds the {size} bytes that its header declares"
                ))
                .during(PUBLISH));
        }
        let body = match part {
            whole if whole.len() == size => whole,
            part if part.is_empty() => return Ok(Content::AwaitsBody(message)),
            part => {
                body.reserve(size - body.len());
                body.extend_from_slice(&part);
                if body.len() < size {
                    return Ok(Content::AwaitsBody(message));
                }
                std::mem::take(body).freeze()
            }
        };
        let mut publish = message.into_publish(body);
        self.incomplete_bytes -= size;
        publish
            .memory
            .merge(self.take_window_for_message(publish.message.size()).await);
        self.pass(number, Command::Publish(publish));
        Ok(Content::None)
    }

    /// Waits for the memory of a message, and until the disks have space.
    async fn reserve(&mut self, body_bytes: usize, bytes: usize) -> Result<Reserved, Error> {
        let (link, stalled) = (&*self.link, &mut self.stalled);
        let (share, incomplete) = (&self.share, self.incomplete_bytes);
        let reason = if *stalled.borrow() > 0 {
            LOW_ON_DISK
        } else {
            "low on memory"
        };
        let mut reserving = pin!(async {
            if *stalled.borrow() > 0 {
                // The sender lives as long as the node.
                let _ = stalled.wait_for(|count| *count == 0).await;
            }
            let share = match incomplete {
                _ if incomplete + body_bytes <= MAX_TINY_REQUEST_BYTES => None,
                0 => Some(Box::pin(share.take(body_bytes)).await),
                // The share could be full of messages whose rest follows this header.
                _ => Some(share.count(body_bytes)),
            };
            let memory = link.calls().reserve(bytes).await?;
            Ok(Reserved { memory, share })
        });
        if let Ok(reserved) = timeout(BLOCKED_DELAY, &mut reserving).await {
            return reserved;
        }
        let _blocked = Blocked::new(link, reason);
        reserving.await
    }

    /// Lets the channels finish their work.
    async fn end_channels(mut self) -> ReadHalf<Stream> {
        self.channels.clear();
        while self.tasks.join_next().await.is_some() {}

        self.socket
    }
}

/// The time between `connection.blocked` and `connection.unblocked`.
struct Blocked<'a>(&'a Link);

impl<'a> Blocked<'a> {
    fn new(link: &'a Link, reason: &str) -> Self {
        link.calls().metrics().blocked_connections.inc();
        if link.terms.knows_blocked {
            link.outbox.reply(0, Reply::BLOCKED, |it| it.text(reason));
        }
        Self(link)
    }
}

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.calls().metrics().blocked_connections.dec();
        if self.0.terms.knows_blocked {
            self.0.outbox.reply(0, Reply::UNBLOCKED, |it| it);
        }
    }
}

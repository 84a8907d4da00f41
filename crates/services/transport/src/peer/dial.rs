//! Maintains the links to another node: connects, exchanges hellos, and reconnects when a link
//! breaks.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use http::Uri;
use parking_lot::Mutex;
use quipu_model::{Backoff, NodeId, PartitionKey};
use quipu_proto::peer::v1::{Answers, Requests, TimeAnswer};
use quipu_replication::PeerReport;
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    Host,
    capacity::Capacity,
    connection::{Network, open},
    error_chain,
    frame::{Messages, StreamError},
    hello::{check_hello, new_hello},
    link::{Link, RETIRED},
    width::{Width, link_index, max_data_links},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// Both timeouts double each time one expires, up to this factor.
const MAX_PATIENCE: u32 = 4;
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// A healthy node is lost after this silence on all its links. That is about the time in which an
/// active group replaces its leader. Quiesced groups depend on it to notice a lost leader.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(1500);
/// A data link stays open this long without being needed, so that its requests are answered.
const RETIREMENT_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_RECONNECT_BACKOFF: Duration = Duration::from_millis(50);
const MAX_RECONNECT_BACKOFF: Duration = Duration::from_secs(1);

pub(super) const LINK_PATH: &str = "/quipu.peer.v1.Peer/Link";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkClass {
    /// For messages that must not wait behind records.
    Control,
    /// For the records of some groups. The link with the index 0 is always open.
    Data(usize),
    /// For older records that a replica lacks.
    CatchUp,
}

#[derive(Debug, Default)]
struct PeerState {
    control: Option<Arc<Link>>,
    data: Vec<Option<Arc<Link>>>,
    catch_up: Option<Arc<Link>>,
    /// The reason for a missing link, as last logged.
    last_error: Option<String>,
    /// Whether the host knows that the node is disconnected.
    reported_lost: bool,
    /// Whether the node was connected and its process has not been reported as ended since.
    process_alive: bool,
}

impl PeerState {
    fn link_mut(&mut self, class: LinkClass) -> &mut Option<Arc<Link>> {
        match class {
            LinkClass::Control => &mut self.control,
            LinkClass::Data(index) => &mut self.data[index],
            LinkClass::CatchUp => &mut self.catch_up,
        }
    }

    /// Whether the links that Raft groups need are established.
    fn is_connected(&self) -> bool {
        self.control.is_some() && self.data[0].is_some()
    }
}

/// The reason for a failed connection attempt, or for the end of a link.
#[derive(Debug)]
struct LinkError {
    reason: String,
    cause: Cause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// The machine refused the connection, so the process has ended.
    ConnectionRefused,
    /// This node answers at the address.
    LeadsBack,
    Other,
}

impl<S: Into<String>> From<S> for LinkError {
    fn from(reason: S) -> Self {
        Self {
            reason: reason.into(),
            cause: Cause::Other,
        }
    }
}

/// Another node and the links to it.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    pub(super) address: String,
    pub(super) stop: CancellationToken,
    host: Arc<dyn Host>,
    max_link_bytes: usize,
    network: Arc<dyn Network>,
    state: Mutex<PeerState>,
    data_capacity: Capacity,
    wanted_data_links: watch::Sender<usize>,
    /// The wanted links before the first one that is not established, and at least one.
    used_data_links: AtomicUsize,
}

impl Peer {
    pub(super) fn new(
        node: NodeId,
        address: String,
        stop: CancellationToken,
        host: Arc<dyn Host>,
        max_link_bytes: usize,
        network: Arc<dyn Network>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node,
            address,
            stop,
            host,
            max_link_bytes,
            network,
            state: Mutex::new(PeerState {
                data: vec![None; max_data_links(max_link_bytes)],
                ..PeerState::default()
            }),
            data_capacity: Capacity::new(max_link_bytes),
            wanted_data_links: watch::Sender::new(1),
            used_data_links: AtomicUsize::new(1),
        })
    }

    /// Returns the classes of all links that the node can have.
    pub(super) fn classes(&self) -> impl Iterator<Item = LinkClass> + use<> {
        let data = (0..max_data_links(self.max_link_bytes)).map(LinkClass::Data);
        [LinkClass::Control]
            .into_iter()
            .chain(data)
            .chain([LinkClass::CatchUp])
    }

    /// Returns the link for the next records of a group.
    pub(super) fn data_link_of(&self, key: PartitionKey) -> LinkClass {
        LinkClass::Data(link_index(key, self.used_data_links.load(Relaxed)))
    }

    /// Returns the greatest [`Link::slowdown`] of the data links.
    pub(super) fn slowdown(&self) -> f64 {
        let state = self.state.lock();
        let slowdowns = state.data.iter().flatten().filter_map(|it| it.slowdown());
        slowdowns.fold(1.0, f64::max)
    }

    fn want_data_links(&self, state: &PeerState, links: usize) {
        self.wanted_data_links
            .send_if_modified(|it| std::mem::replace(it, links) != links);
        self.use_data_links(state);
    }

    fn use_data_links(&self, state: &PeerState) {
        let established = state.data.iter().take_while(|it| it.is_some()).count();
        let wanted = *self.wanted_data_links.borrow();
        self.used_data_links
            .store(established.clamp(1, wanted), Relaxed);
    }

    /// Returns the link of a class.
    ///
    /// # Errors
    /// Returns an error if the link is not established.
    pub(super) fn link(&self, class: LinkClass) -> Result<Arc<Link>, String> {
        let mut state = self.state.lock();
        match state.link_mut(class) {
            Some(link) => Ok(Arc::clone(link)),
            None => Err(match &state.last_error {
                Some(last_error) => format!("there is no link to it: {last_error}"),
                None => "there is no link to it yet".to_owned(),
            }),
        }
    }

    /// Maintains the link of a class until the peer is closed.
    pub(super) async fn maintain_link(self: Arc<Self>, class: LinkClass) {
        let stop = self.stop.clone();
        tokio::select! {
            () = stop.cancelled() => {}
            never = self.connect_while_wanted(class) => match never {},
        }
        self.close();
    }

    async fn connect_while_wanted(&self, class: LinkClass) -> std::convert::Infallible {
        let mut wanted = self.wanted_data_links.subscribe();
        loop {
            wait_until_wanted_is(&mut wanted, class, true).await;
            tokio::select! {
                biased;
                never = Box::pin(self.reconnect(class)) => match never {},
                () = wait_for_retirement(&mut wanted, class) => self.link_down(class, RETIRED),
            }
        }
    }

    async fn reconnect(&self, class: LinkClass) -> std::convert::Infallible {
        let (mut failures, mut patience) = (0, 1);
        loop {
            let began = Instant::now();
            let last_error = match self.dial(class, patience).await {
                Ok((link, messages)) => {
                    patience = 1;
                    self.link_up(class, &link);
                    let last_error = tokio::select! {
                        biased;
                        last_error = self.receive(class, &link, messages) => last_error,
                        last_error = self.ping(&link, began.elapsed()) => last_error,
                    };
                    self.link_down(class, &last_error);
                    last_error.into()
                }
                Err(connect_error) => {
                    if connect_error.cause == Cause::ConnectionRefused {
                        self.report_process_exit();
                    }
                    if began.elapsed() >= CONNECT_TIMEOUT {
                        patience = MAX_PATIENCE.min(patience * 2);
                    }
                    self.report_unreachable();
                    connect_error
                }
            };
            self.log_link_error(last_error);
            if began.elapsed() > 2 * MAX_RECONNECT_BACKOFF {
                failures = 0;
            }
            failures += 1;
            let backoff =
                Backoff::new(MIN_RECONNECT_BACKOFF, MAX_RECONNECT_BACKOFF).after(failures);
            tokio::time::sleep(backoff.mul_f64(rand::random_range(0.5..1.0))).await;
        }
    }

    /// Closes the links permanently. When this returns, the host knows that the node is
    /// disconnected.
    pub(super) fn close(&self) {
        self.stop.cancel();
        for class in self.classes() {
            self.link_down(class, "this node closed it");
        }
    }

    fn link_up(&self, class: LinkClass, link: &Arc<Link>) {
        let mut state = self.state.lock();
        if self.stop.is_cancelled() {
            return;
        }
        let was_connected = state.is_connected();
        *state.link_mut(class) = Some(Arc::clone(link));
        self.use_data_links(&state);
        if state.is_connected() && !was_connected {
            state.last_error = None;
            state.process_alive = true;
            state.reported_lost = false;
            // Notify the host under the lock, so that it receives the changes in order.
            self.host.on_connection_changed(self.node, true);
            tracing::info!(node = %self.node, address = %self.address, "connected to a node");
        }
        drop(state);
        if class == LinkClass::Control {
            // The link is already stored, so any leadership that begins from now on is announced
            // separately.
            link.announce(&self.host.led_groups());
            if self.host.is_disk_full() {
                link.announce_disk_full(true);
            }
        }
    }

    fn link_down(&self, class: LinkClass, reason: &str) {
        let mut state = self.state.lock();
        let was_connected = state.is_connected();
        let link = state.link_mut(class).take();
        match class {
            LinkClass::Control => self.want_data_links(&state, 1),
            _ => self.use_data_links(&state),
        }
        if was_connected && !state.is_connected() {
            state.reported_lost = true;
            self.host.on_connection_changed(self.node, false);
        }
        drop(state);
        if let Some(link) = link {
            link.close(reason);
        }
    }

    /// Reports once that a node is unreachable, even if it was never connected.
    fn report_unreachable(&self) {
        let mut state = self.state.lock();
        let is_new = !state.is_connected() && !state.reported_lost && !self.stop.is_cancelled();
        if is_new {
            state.reported_lost = true;
            self.host.on_connection_changed(self.node, false);
        }
    }

    /// Reports once that the process of a previously connected node has ended.
    fn report_process_exit(&self) {
        let was_alive = std::mem::take(&mut self.state.lock().process_alive);
        if was_alive {
            tracing::warn!(node = %self.node, address = %self.address, "the process of a node has ended");
            self.host.on_process_exited(self.node);
        }
    }

    fn log_link_error(&self, error: LinkError) {
        let last_error = error.reason;
        let mut state = self.state.lock();
        if state.last_error.as_ref() != Some(&last_error) {
            if error.cause == Cause::LeadsBack {
                tracing::info!(node = %self.node, address = %self.address, "this node has the former address of another one");
            } else {
                tracing::warn!(node = %self.node, address = %self.address, error = %last_error, "no link to a node");
            }
            state.last_error = Some(last_error);
        }
    }

    /// Exchanges hellos with the node again, so that each remembers the current revision of the
    /// other's data directory. A failure needs no action, because the nodes then reconnect anyway.
    pub(super) async fn exchange_hellos(self: Arc<Self>) {
        let dialed = tokio::select! {
            () = self.stop.cancelled() => return,
            dialed = self.dial(LinkClass::Control, MAX_PATIENCE) => dialed,
        };
        if let Ok((link, _)) = dialed {
            link.close("it was opened only to exchange hellos");
        }
    }

    async fn dial(
        &self,
        class: LinkClass,
        patience: u32,
    ) -> Result<(Arc<Link>, Messages), LinkError> {
        let address = &self.address;
        let uri = Uri::try_from(format!("http://{address}{LINK_PATH}"))
            .map_err(|error| format!("{address:?} is not an address ({error}): write host:port"))?;
        let connecting = self.network.socket(uri.clone(), CONNECT_TIMEOUT * patience);
        let socket = connecting.await.map_err(|error| LinkError {
            reason: error_chain(&*error),
            cause: match is_connection_refused(&*error) {
                true => Cause::ConnectionRefused,
                false => Cause::Other,
            },
        })?;
        let own = self.host.identity();
        let link = Link::new(match class {
            LinkClass::Data(_) => self.data_capacity.clone(),
            _ => Capacity::new(self.max_link_bytes),
        });
        let first = Requests {
            hello: Some(new_hello(&own, self.node)),
            time_asked: Some(self.host.clock().question()),
            ..Requests::default()
        };
        let opening = open(socket, uri, link.body(&first));
        let handshake = async {
            let mut messages = opening.await?;
            let answer: Option<Answers> = messages.next().await?;
            Ok::<_, StreamError>((answer.unwrap_or_default(), messages))
        };
        let handshake_result = timeout(HELLO_TIMEOUT * patience, handshake).await;
        let (answer, messages) = handshake_result
            .map_err(|_| "the node sent no hello in time")?
            .map_err(|error| {
                if let StreamError::Rejected(rejection) | StreamError::LeadsBack(rejection) = &error
                {
                    self.host.on_rejected(self.node, rejection);
                }
                LinkError {
                    reason: error.to_string(),
                    cause: match error {
                        StreamError::LeadsBack(_) => Cause::LeadsBack,
                        _ => Cause::Other,
                    },
                }
            })?;
        let peer = check_hello(answer.hello, &own)?;
        if peer.node != self.node {
            let (found, wanted) = (peer.node, self.node);
            return Err(format!(
                "node {found} answers at the address of node {wanted}: correct the address"
            )
            .into());
        }
        let verified = self.host.verify_peer(peer).await;
        verified.map_err(|rejection| rejection.reason)?;
        if let Some(time) = answer.time {
            self.host.clock().handle_answer(self.node, time);
        }
        Ok((link, messages))
    }

    /// Returns the time of the last message from the node on any link.
    pub(super) fn last_message_at(&self) -> Option<Instant> {
        let state = self.state.lock();
        let links = [&state.control, &state.catch_up];
        links
            .into_iter()
            .chain(&state.data)
            .flatten()
            .map(|it| it.last_message_at())
            .max()
    }

    /// Sends pings until the node has been silent for too long on all links. Returns the reason.
    /// `handshake` is the time that this link took to open.
    async fn ping(&self, link: &Link, handshake: Duration) -> String {
        let (mut silent_since, mut next_ping) = (Instant::now(), Instant::now() + PING_INTERVAL);
        loop {
            let mut limit = self.host.timing().for_silence(self.node, SILENCE_TIMEOUT);
            if !link.with_pings(|it| it.has_round_trip()) {
                // A longer handshake has included a pause or a wait for a disk.
                limit += handshake.min(HELLO_TIMEOUT) * 2;
            }
            silent_since = self
                .last_message_at()
                .map_or(silent_since, |it| it.max(silent_since));
            if silent_since.elapsed() >= limit {
                return "the node does not answer pings".to_owned();
            }
            let due = next_ping.min(silent_since + limit);
            sleep_until(due).await;
            // This node could neither ask nor listen while it was late.
            silent_since = Instant::now().min(silent_since + due.elapsed());
            if Instant::now() >= next_ping {
                link.ping(self.host.clock().question());
                next_ping = Instant::now() + PING_INTERVAL;
            }
        }
    }

    fn handle_ping_answer(
        &self,
        class: LinkClass,
        link: &Link,
        answer: TimeAnswer,
        width: &mut Width,
    ) {
        let round_trip = link.with_pings(|it| it.answer(answer.time_asked));
        // The pings of the other links wait behind records, which votes and heartbeats do not.
        let Some(round_trip) = round_trip.filter(|_| class == LinkClass::Control) else {
            return;
        };
        let report = PeerReport {
            disk: Duration::from_millis(answer.flush_ms.into()),
            cannot_reach_back: answer.cannot_reach_back,
        };
        self.host
            .timing()
            .record_ping(self.node, round_trip, report);
        self.host.clock().handle_answer(self.node, answer);
        let state = self.state.lock();
        for link in state.data.iter().flatten() {
            width.count(link.take_traffic());
        }
        self.want_data_links(&state, width.on_ping(round_trip));
    }

    /// Handles answers until the link breaks. Returns the reason.
    async fn receive(&self, class: LinkClass, link: &Link, mut messages: Messages) -> String {
        let cores = Handle::current().metrics().num_workers();
        let mut width = Width::new(max_data_links(self.max_link_bytes), cores);
        loop {
            match messages.next::<Answers>().await {
                Ok(Some(mut answers)) => {
                    if let Some(answer) = answers.time.take() {
                        self.handle_ping_answer(class, link, answer, &mut width);
                    }
                    if let Err(error) = link.handle_answers(answers) {
                        return error;
                    }
                }
                Ok(None) => return "the node closed the link".to_owned(),
                Err(error) => return error.to_string(),
            }
        }
    }
}

async fn wait_until_wanted_is(links: &mut watch::Receiver<usize>, class: LinkClass, wanted: bool) {
    let is_wanted = |links: usize| !matches!(class, LinkClass::Data(index) if index >= links);
    // The sender outlives the tasks of the links.
    drop(links.wait_for(|it| is_wanted(*it) == wanted).await);
}

async fn wait_for_retirement(links: &mut watch::Receiver<usize>, class: LinkClass) {
    loop {
        wait_until_wanted_is(links, class, false).await;
        let wanted_again = wait_until_wanted_is(links, class, true);
        if timeout(RETIREMENT_TIMEOUT, wanted_again).await.is_err() {
            return;
        }
    }
}

/// Whether the connection was refused, which means that no process listens on the address.
fn is_connection_refused(error: &(dyn std::error::Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let mut io_errors = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    io_errors.any(|cause| cause.kind() == io::ErrorKind::ConnectionRefused)
}

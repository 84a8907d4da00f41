//! Serves one connection: decodes its requests, and bounds their memory.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use quipu_broker::api::{MemoryPermit, Origin};
use quipu_transport::{ConnectionSlot, Stream};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::{
    client::{Client, FREE_BYTES, Shared},
    error::Error,
    pipeline::Pipeline,
    socket::Socket,
    table::Command,
    wire::{Decoder, Limits, ProtocolError},
};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The time for a client to complete a large command or a large transaction.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);
/// The time in which a stopping node still sends the replies of running commands.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// The time in which a cut-off node still starts the rest of a dismissed pipeline.
const REST_TIMEOUT: Duration = Duration::from_secs(5);
const MEMORY_STEP: usize = 256 << 10;
/// Beyond this, a connection first takes a place for the largest request that it can send. Several
/// could otherwise hold a part of their memory, and wait for the rest until they all fail.
const MAX_UNANNOUNCED_BYTES: usize = 4 << 20;
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

struct Connection {
    pipeline: Pipeline,
    decoder: Decoder,
    slot: Option<ConnectionSlot>,
    /// The memory of a large command or a large transaction, with its size.
    reserved: (MemoryPermit, usize),
    /// Whether `reserved` includes the place of a large request.
    is_admitted: bool,
    /// The time by which the client must have logged in, or used the reserved memory.
    deadline: Option<Instant>,
    /// The time at which an ending connection first went on with its pipeline.
    ending_since: Option<Instant>,
}

pub(crate) async fn serve(shared: Arc<Shared>, stream: Stream, origin: Origin) {
    let (api, address, is_encrypted) = (shared.api.clone(), origin.address, origin.is_encrypted);
    let left = CancellationToken::new();
    let client = Client::new(shared, origin, left.clone());
    let gone = client.gone.clone();
    let mut connection = Connection {
        pipeline: Pipeline::new(Socket::new(stream, is_encrypted, left), client),
        decoder: Decoder::default(),
        slot: None,
        reserved: Default::default(),
        is_admitted: false,
        deadline: Some(Instant::now() + LOGIN_TIMEOUT),
        ending_since: None,
    };
    api.redis_metrics().connections.inc();
    let hold = api.drain().hold();
    let result = {
        let ending = async {
            tokio::select! {
                () = api.drain().begun() => {}
                // A command that has begun ends with an error that names the missing nodes.
                _ = api.dismissal() => {}
            }
            gone.cancel();
            api.stopping().await;
            sleep(STOP_TIMEOUT).await;
        };
        // The set polls it only when it is woken, and not for each command.
        let mut ending = FuturesUnordered::from_iter([ending]);
        let running = async {
            let result = connection.run().await;
            connection.pipeline.socket.send_popped().await;
            result
        };
        tokio::select! {
            biased;
            result = running => result,
            _ = ending.next() => Ok(()),
        }
    };
    connection.pipeline.give_back();
    api.redis_metrics().connections.dec();
    let Connection {
        mut pipeline,
        slot: _slot,
        decoder,
        reserved,
        ..
    } = connection;
    // The client can take seconds to close, and others may be waiting for this memory.
    pipeline.discard_incomplete();
    drop((decoder, reserved));
    if let Err(error) = result {
        tracing::debug!(%address, error = ?error.0, "a Redis connection was closed");
        pipeline.reply(Err(error));
    }
    pipeline.socket.close(hold, api.stopping()).await;
}

fn no_memory() -> Error {
    Error("OOM the node has no memory for this command or transaction: send smaller ones, or raise --memory".into())
}

impl Connection {
    async fn run(&mut self) -> Result<(), Error> {
        // Many clients do not retry a connection that the broker has refused.
        while !self.pipeline.client.shared.api.is_ready() {
            if self.pipeline.is_ending() {
                return Ok(());
            }
            self.check_deadline()?;
            sleep(READY_POLL_INTERVAL).await;
        }
        self.pipeline.client.log_in_without_credentials();
        let mut commands = Vec::new();
        loop {
            self.admit()?;
            let decoded = self.decode(&mut commands);
            let has_served = !commands.is_empty();
            self.pipeline.serve(&mut commands).await;
            decoded.map_err(|ProtocolError(text)| Error::new(format!("Protocol error: {text}")))?;
            let Pipeline { socket, client, .. } = &self.pipeline;
            if client.is_leaving
                || self.pipeline.has_given_up
                || socket.is_read_closed && !has_served
                || self.pipeline.is_ending() && !self.continues_pipeline()
            {
                return Ok(());
            }
            self.reserve(has_served).await?;
            match self.closes_at().or(self.deadline) {
                _ if has_served => tokio::task::consume_budget().await,
                Some(deadline) => {
                    Box::pin(self.receive_until(deadline)).await?;
                    self.check_deadline()?;
                }
                None => self.pipeline.receive().await?,
            }
        }
    }

    /// Waits for input. Fails if the reserved memory must go to other clients.
    async fn receive_until(&mut self, deadline: Instant) -> Result<(), Error> {
        let Pipeline { socket, client, .. } = &mut self.pipeline;
        let holder = client.user.as_ref().filter(|_| self.reserved.1 > 0);
        let memory = holder.map(|it| &it.memory);
        let exceeds_share = || memory.is_some_and(|it| it.exceeds_request_share());
        match timeout_at(deadline, socket.receive_rest(exceeds_share)).await {
            Ok(false) => Err(Error::refused(
                "a large command or transaction has stopped arriving, and other clients need its memory: send it again",
            )),
            _ => Ok(()),
        }
    }

    /// Returns whether an ending connection goes on. Commands arrive behind one that waits for a
    /// majority, and some clients do not repeat a pipeline after its first reply. A node that has
    /// stopped would refuse them.
    fn continues_pipeline(&mut self) -> bool {
        let Pipeline { socket, client, .. } = &self.pipeline;
        self.ending_since.get_or_insert_with(Instant::now);
        (!socket.input.is_empty() || self.pipeline.has_transaction())
            && client.shared.api.stopping().now_or_never().is_none()
            && self.closes_at().is_some_and(|it| Instant::now() < it)
    }

    /// Returns the time from which an ending connection starts no command.
    fn closes_at(&self) -> Option<Instant> {
        let since = self.ending_since?;
        Some(match self.pipeline.client.shared.api.is_cut_off() {
            true => since + REST_TIMEOUT,
            false => since + REQUEST_TIMEOUT,
        })
    }

    fn check_deadline(&self) -> Result<(), Error> {
        match self.deadline {
            Some(deadline) if Instant::now() >= deadline => Err(match self.slot {
                Some(_) => {
                    Error::refused("a large command or transaction is incomplete after 60 seconds")
                }
                None => Error::unauthenticated(),
            }),
            _ => Ok(()),
        }
    }

    /// Counts the connection once its client is known.
    fn admit(&mut self) -> Result<(), Error> {
        let Pipeline { socket, client, .. } = &self.pipeline;
        if self.slot.is_none()
            && let Some(user) = &client.user
        {
            let slot = client.shared.slots.take(user.session.caller().holder());
            self.slot = Some(slot.ok_or_else(|| Error::new("max number of clients reached"))?);
            socket.stream.pending().authenticated();
            self.deadline = None;
        }
        Ok(())
    }

    fn decode(&mut self, commands: &mut Vec<Result<Command, Error>>) -> Result<(), ProtocolError> {
        // The loop also comes here after it has served all input.
        if self.pipeline.socket.input.is_empty() {
            return Ok(());
        }
        let sizes = self.pipeline.client.shared.api.redis_limits();
        let limits = match self.slot {
            Some(_) => Limits::client(sizes.command_bytes()),
            None => Limits::STRANGER,
        };
        while let Some(request) = self
            .decoder
            .decode(&mut self.pipeline.socket.input, limits)?
        {
            commands.push(match request.is_skipped() {
                true => Err(sizes.long_command(limits.words).into()),
                false => Command::new(request),
            });
            // The next command may have the limits of a known client.
            if self.slot.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Adapts the reserved memory to the incomplete command and the open transaction.
    async fn reserve(&mut self, has_served: bool) -> Result<(), Error> {
        let needed = self.decoder.needed();
        let wanted = (needed + self.pipeline.queued_bytes()).saturating_sub(FREE_BYTES);
        self.pipeline.socket.input_limit = needed + FREE_BYTES;
        let Some(user) = &self.pipeline.client.user else {
            return Ok(());
        };
        if self.reserved.1 > 0 && has_served && self.pipeline.queued_bytes() == 0 {
            (self.reserved, self.is_admitted, self.deadline) = Default::default();
            // The buffer of a large command would stay with an idle connection.
            self.pipeline.socket.input = self.pipeline.socket.input[..].into();
        }
        if wanted > user.memory.max_request_bytes() {
            return Err(no_memory());
        }
        while self.reserved.1 < wanted {
            let reserving = async {
                if wanted <= MAX_UNANNOUNCED_BYTES {
                    self.reserved
                        .0
                        .merge(user.memory.admit_request(MEMORY_STEP).await);
                } else if !std::mem::replace(&mut self.is_admitted, true) {
                    let limits = self.pipeline.client.shared.api.redis_limits();
                    let bytes = match self.pipeline.has_transaction() {
                        true => limits.transaction_bytes(),
                        false => limits.command_bytes(),
                    };
                    let bytes = bytes.min(user.memory.max_request_bytes());
                    self.reserved
                        .0
                        .merge(user.memory.admit_request(bytes).await);
                    self.reserved
                        .0
                        .merge(user.memory.admit_large_request(bytes).await?);
                }
                user.memory.reserve_for_request(MEMORY_STEP).await
            };
            let permit = Box::pin(timeout(MEMORY_TIMEOUT, reserving))
                .await
                .map_err(|_| no_memory())??;
            self.reserved.0.merge(permit);
            self.reserved.1 += MEMORY_STEP;
            self.pipeline.socket.progress.restart();
            self.deadline
                .get_or_insert_with(|| Instant::now() + REQUEST_TIMEOUT);
        }
        Ok(())
    }
}

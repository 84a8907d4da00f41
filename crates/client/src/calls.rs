//! The ways to send a call: to one node, or to any broker with retries.
//!
//! Each `call_` method only decodes. It awaits a boxed future, so that the loops are compiled once.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::{
    cluster::{Cluster, LOOKUP_TIMEOUT},
    dial::Patience,
    error::{Error, ErrorKind, ErrorReason, Outcome, Result},
    retry::{is_safe_to_retry, is_transient, retry},
    rpc::{Call, EncodedCall},
};

/// How long a broker waits for other nodes before it reports a lost quorum. If no broker responds,
/// the client waits this much longer, because the remaining brokers may be in that state.
const BROKER_QUORUM_WAIT: Duration = Duration::from_secs(2);
/// A check of the cluster waits this long for a follower that is behind.
const BROKER_CHECK_WAIT: Duration = Duration::from_secs(2);

/// Decides whether a failed call is repeated.
pub(crate) type ShouldRetry<'a> = &'a (dyn Fn(&Error) -> bool + Sync);

impl Cluster {
    /// Calls one node, which must respond before the deadline.
    pub(crate) async fn call_at<R>(
        &self,
        address: &str,
        deadline: Instant,
        call: &Call<R>,
    ) -> Result<R> {
        call.decode(self.send_to(address, deadline, call.encoded()).await?)
    }

    /// Makes a call that must not be repeated after an indefinite error.
    ///
    /// Any broker accepts the call or redirects it. The client retries it until the request
    /// timeout, but only after definite errors.
    pub(crate) async fn call_non_idempotent<R>(&self, call: &Call<R>) -> Result<R> {
        let sent = self.send_patiently(Patience::RequestTimeout, is_safe_to_retry, call.encoded());
        call.decode(sent.await?)
    }

    /// Makes a call that can safely be repeated, on any broker that responds. It is retried until
    /// the request timeout.
    pub(crate) async fn call_idempotent<R>(&self, call: &Call<R>) -> Result<R> {
        self.call_idempotent_while(self.request_timeout(), &is_transient, call)
            .await
    }

    /// Like [`Cluster::call_idempotent`], for a check of the whole cluster.
    pub(crate) async fn call_checking<R>(&self, call: &Call<R>) -> Result<R> {
        let times = (self.request_timeout(), LOOKUP_TIMEOUT + BROKER_CHECK_WAIT);
        let sent = self.send_to_any(times, &is_transient, Error::is_retryable, call.encoded());
        call.decode(sent.await?)
    }

    /// Like [`Cluster::call_idempotent`], for work that can take the whole request timeout. A
    /// change to another broker would cancel that work.
    pub(crate) async fn call_long_running<R>(&self, call: &Call<R>) -> Result<R> {
        let sent = self.send_patiently(Patience::KeepAlive, Error::is_retryable, call.encoded());
        call.decode(sent.await?)
    }

    /// Like [`Cluster::call_idempotent`], with another time limit and another condition for
    /// retries.
    pub(crate) async fn call_idempotent_while<R>(
        &self,
        time: Duration,
        should_retry: ShouldRetry<'_>,
        call: &Call<R>,
    ) -> Result<R> {
        let times = (time, LOOKUP_TIMEOUT);
        let sent = self.send_to_any(times, should_retry, Error::is_retryable, call.encoded());
        call.decode(sent.await?)
    }

    /// Like [`Cluster::call_idempotent`]. A broker may not know a new topic or queue yet, so it
    /// counts as missing only if no broker knows it.
    pub(crate) async fn call_where_known<R>(&self, call: &Call<R>) -> Result<R> {
        let should_try_next = |error: &Error| error.is_retryable() || error.is_unknown_resource();
        let times = (self.request_timeout(), LOOKUP_TIMEOUT);
        let sent = self.send_to_any(times, &is_transient, should_try_next, call.encoded());
        call.decode(sent.await?)
    }

    /// Like [`Cluster::call_at`], but returns the encoded response.
    pub(crate) fn send_to<'a>(
        &'a self,
        address: &'a str,
        deadline: Instant,
        call: &'a EncodedCall,
    ) -> BoxFuture<'a, Result<Bytes>> {
        self.send_with(Patience::KeepAlive, address, deadline, call)
    }

    /// Like [`Cluster::send_to`], on a connection with this patience.
    pub(crate) fn send_with<'a>(
        &'a self,
        patience: Patience,
        address: &'a str,
        deadline: Instant,
        call: &'a EncodedCall,
    ) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let channel = self.channel(address, patience)?;
            let began = Instant::now();
            match timeout_at(deadline, call.send(channel, self.with_client_id(()))).await {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(status)) => Err(self.reachability.on_failure(address, &status)),
                Err(_) => {
                    if patience == Patience::RequestTimeout {
                        self.give_up_on(address);
                    }
                    Err(Error::no_response(address, began.elapsed()))
                }
            }
        })
    }

    /// Like [`Cluster::send_to_any`], but each broker may take the whole request timeout.
    fn send_patiently<'a>(
        &'a self,
        patience: Patience,
        should_try_next: fn(&Error) -> bool,
        call: &'a EncodedCall,
    ) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let time = self.request_timeout();
            let should_retry = |error: &Error| should_try_next(error) && is_transient(error);
            retry(time, should_retry, |attempt| {
                self.try_brokers(patience, attempt.deadline, time, should_try_next, call)
            })
            .await
        })
    }

    /// Calls one broker after another while `should_try_next` returns `true` for the error. Repeats
    /// the whole pass while `should_retry` returns `true`. Each broker has at least `usual_time`.
    fn send_to_any<'a>(
        &'a self,
        (time, usual_time): (Duration, Duration),
        should_retry: ShouldRetry<'a>,
        should_try_next: fn(&Error) -> bool,
        call: &'a EncodedCall,
    ) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let began = Instant::now();
            retry(time, should_retry, |attempt| {
                // Increase the timeout with each attempt, in case all brokers are slow.
                let mut broker_timeout = usual_time.max(began.elapsed());
                if attempt.follows_silence() {
                    broker_timeout += BROKER_QUORUM_WAIT;
                }
                self.try_brokers(
                    Patience::KeepAlive,
                    attempt.deadline,
                    broker_timeout,
                    should_try_next,
                    call,
                )
            })
            .await
        })
    }

    /// Tries one broker after another. If one of them redirects the call to another node, the
    /// result of that node is final. If there are several brokers, each may take at most
    /// `broker_timeout`.
    async fn try_brokers(
        &self,
        patience: Patience,
        deadline: Instant,
        broker_timeout: Duration,
        should_try_next: fn(&Error) -> bool,
        call: &EncodedCall,
    ) -> Result<Bytes> {
        let brokers = self.brokers_to_try();
        let is_single = brokers.len() == 1;
        let mut best_error: Option<Error> = None;
        let mut outcome = Outcome::Definite;
        for (index, address) in brokers {
            // Start with this broker next time, to skip those that did not respond.
            self.prefer_broker(index);
            let broker_deadline = match is_single {
                true => deadline,
                false => deadline.min(Instant::now() + broker_timeout),
            };
            let error = match self
                .send_with(patience, &address, broker_deadline, call)
                .await
            {
                Ok(response) => return Ok(response),
                Err(error) => error.after(outcome),
            };
            outcome = error.outcome();
            if let Some(leader) = error.leader() {
                return self
                    .send_with(patience, leader, deadline, call)
                    .await
                    .map_err(|error| error.after(outcome));
            }
            // Another address may still lead to the client's cluster.
            if !should_try_next(&error) && !error.is(ErrorReason::OtherCluster) {
                return Err(error);
            }
            // An error that a broker returned is more informative than a failed connection.
            let is_better = match (best_error.as_ref().map(Error::kind), error.kind()) {
                (None, _) | (_, ErrorKind::Broker(_)) => true,
                (Some(ErrorKind::Broker(_)), _) => false,
                (Some(_), kind) => kind == ErrorKind::Tls,
            };
            if is_better {
                best_error = Some(error);
            }
        }
        let error = best_error.unwrap_or_else(|| Error::invalid("no broker address was given"));
        Err(error.after(outcome))
    }
}

//! Slows a push subscription down when its endpoint is overloaded, as Standard Webhooks asks.

use std::time::Duration;

use http::StatusCode;
use quipu_transport::tls::Posted;
use tokio::time::Instant;

const MIN_PAUSE: Duration = Duration::from_secs(1);
/// The maximum pause if the endpoint does not request one.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// The maximum delay that an endpoint can request.
pub(crate) const MAX_RETRY_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// The time in which a subscription sends no new requests.
#[derive(Debug, Default)]
pub(crate) struct Pause {
    until: Option<Instant>,
    /// The previous pause since the last success. Each further one is twice as long.
    previous: Duration,
}

impl Pause {
    /// Returns the end of the pause, or `None` if requests may be sent.
    pub(crate) fn until(&self) -> Option<Instant> {
        self.until.filter(|until| *until > Instant::now())
    }

    pub(crate) fn on_response(&mut self, posted: Posted) {
        let is_overloaded = match posted.status {
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::GATEWAY_TIMEOUT => true,
            StatusCode::SERVICE_UNAVAILABLE => posted.retry_after.is_some(),
            _ => false,
        };
        if posted.status.is_success() {
            self.previous = Duration::ZERO;
        } else if is_overloaded {
            // The responses to concurrent requests do not lengthen the pause.
            if self.until().is_none() {
                self.previous = (2 * self.previous).clamp(MIN_PAUSE, MAX_PAUSE);
            }
            let pause = posted.retry_after.unwrap_or(self.previous);
            self.extend(pause.clamp(MIN_PAUSE, MAX_RETRY_AFTER));
        }
    }

    pub(crate) fn extend(&mut self, pause: Duration) {
        self.until = self.until.max(Some(Instant::now() + pause));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds of the pause after two concurrent responses, and waits for its end.
    async fn pause_after(pause: &mut Pause, status: u16, retry_after: Option<u64>) -> u64 {
        let posted = Posted {
            status: StatusCode::from_u16(status).unwrap(),
            retry_after: retry_after.map(Duration::from_secs),
        };
        pause.on_response(posted);
        pause.on_response(posted);
        let started = Instant::now();
        tokio::time::sleep_until(pause.until().unwrap_or(started)).await;
        started.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn overloaded_endpoint_gets_growing_or_requested_pauses() {
        let mut pause = Pause::default();
        for (status, retry_after, seconds) in [
            (500, None, 0),
            (503, None, 0),
            (429, None, 1),
            (502, None, 2),
            (504, None, 4),
            (204, None, 0),
            (429, None, 1),
            (429, Some(3600), 3600),
            (503, Some(0), 1),
            (429, Some(u64::MAX), 86_400),
        ] {
            let paused = pause_after(&mut pause, status, retry_after).await;
            assert_eq!(paused, seconds, "{status} {retry_after:?}");
        }
    }
}

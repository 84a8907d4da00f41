//! An HTTP server whose responses the test chooses.

use std::time::Duration;

use axum::{
    Router,
    body::Bytes,
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
    routing::post,
};
use tokio::{
    net::TcpListener,
    sync::{mpsc, oneshot},
    time::timeout,
};

/// The maximum waiting time. It allows for a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Endpoint {
    pub(crate) url: String,
    pub(crate) requests: mpsc::UnboundedReceiver<Request>,
}

/// A request that waits for its response. If it is dropped, the status is 500.
pub(crate) struct Request {
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    status: oneshot::Sender<Response>,
}

impl Endpoint {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/hook", listener.local_addr().unwrap());
        let (received, requests) = mpsc::unbounded_channel();
        let handler = move |headers: HeaderMap, body: Bytes| {
            let (status, chosen) = oneshot::channel();
            let _ = received.send(Request {
                headers,
                body,
                status,
            });
            async {
                chosen
                    .await
                    .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR.into_response())
            }
        };
        let routes = Router::new().route("/hook", post(handler));
        tokio::spawn(axum::serve(listener, routes).into_future());
        Self { url, requests }
    }

    pub(crate) async fn next(&mut self) -> Request {
        timeout(WAIT_TIMEOUT, self.requests.recv())
            .await
            .unwrap()
            .unwrap()
    }
}

impl Request {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        Some(self.headers.get(name)?.to_str().unwrap())
    }

    pub(crate) fn respond(self, status: u16) {
        self.respond_with(StatusCode::from_u16(status).unwrap());
    }

    pub(crate) fn respond_with(self, response: impl IntoResponse) {
        // The broker may be gone.
        let _ = self.status.send(response.into_response());
    }
}

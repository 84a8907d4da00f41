//! The answers of the HTTP port while the node opens its data. That can take longer than a probe
//! waits.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use futures::future::BoxFuture;
use http::{Method, StatusCode};
use quipu_storage::RecoveryProgress;
use quipu_transport::{Acceptor, TransportSecurity};
use tokio::{net::TcpListener, sync::watch};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::{TEXT_PLAIN, reply, serve};

/// The server of the HTTP port, before the node has an owner for its task.
pub(crate) struct StartingServer {
    serving: BoxFuture<'static, ()>,
    routes: watch::Sender<Option<Router>>,
}

impl StartingServer {
    pub(crate) fn new(
        listener: TcpListener,
        security: Option<Arc<TransportSecurity>>,
        progress: &Arc<RecoveryProgress>,
        stop: CancellationToken,
    ) -> Self {
        let routes = watch::Sender::new(None);
        let starting = Starting {
            routes: routes.subscribe(),
            progress: security.is_none().then(|| Arc::clone(progress)),
        };
        let serving = Box::pin(serve(listener, Acceptor::new(security), starting, stop));
        Self { serving, routes }
    }

    /// Serves the port while a step of the start runs.
    pub(crate) async fn during<T>(&mut self, step: impl Future<Output = T>) -> T {
        tokio::select! {
            result = step => result,
            () = &mut self.serving => unreachable!("only a running node stops its HTTP server"),
        }
    }

    /// Returns the server's task, which serves `routes` from here on.
    pub(crate) fn finish(self, routes: Router) -> BoxFuture<'static, ()> {
        self.routes.send_replace(Some(routes));
        self.serving
    }
}

#[derive(Clone, Debug)]
pub(super) struct Starting {
    /// The routes of the running node.
    routes: watch::Receiver<Option<Router>>,
    /// `None` on a secure node, which cannot authenticate a request yet.
    progress: Option<Arc<RecoveryProgress>>,
}

/// Answers the probes at once. All other requests wait for the routes of the node.
pub(super) async fn route(State(mut starting): State<Starting>, request: Request) -> Response {
    let unavailable = |body| reply(StatusCode::SERVICE_UNAVAILABLE, TEXT_PLAIN, body);
    if starting.routes.borrow().is_none() && [Method::GET, Method::HEAD].contains(request.method())
    {
        match (request.uri().path(), &starting.progress) {
            ("/healthz", _) => return reply(StatusCode::OK, TEXT_PLAIN, "ok\n".to_owned()),
            ("/readyz", None) => return unavailable("unavailable\n".to_owned()),
            ("/readyz", Some(progress)) => {
                return unavailable(format!("the node is starting: {progress}\n"));
            }
            _ => {}
        }
    }
    let routes = starting.routes.wait_for(Option::is_some).await;
    let routes = routes.ok().and_then(|routes| routes.clone());
    match routes {
        Some(routes) => routes.oneshot(request).await.into_response(),
        None => unavailable("the node did not start\n".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use axum::{body::Body, routing::get};
    use futures::FutureExt;

    use super::*;

    async fn ask(starting: &Starting, path: &str) -> (u16, String) {
        let request = Request::get(path).body(Body::empty()).unwrap();
        let response = route(State(starting.clone()), request).await;
        let status = response.status().as_u16();
        let body = axum::body::to_bytes(response.into_body(), 1000).await;
        (status, String::from_utf8(body.unwrap().to_vec()).unwrap())
    }

    #[tokio::test]
    async fn probes_get_an_answer_during_the_start_and_other_requests_after_it() {
        let (sender, routes) = watch::channel(None);
        let progress = Some(Arc::default());
        let open = Starting { routes, progress };
        let secure = Starting {
            progress: None,
            ..open.clone()
        };
        assert_eq!(ask(&secure, "/healthz").await, (200, "ok\n".to_owned()));
        assert_eq!(ask(&secure, "/readyz").await.1, "unavailable\n");
        let reason = "the node is starting: it opens its data directory\n";
        assert_eq!(ask(&open, "/readyz").await, (503, reason.to_owned()));

        let mut metrics = Box::pin(ask(&open, "/metrics"));
        assert!((&mut metrics).now_or_never().is_none());
        sender.send_replace(Some(Router::new().fallback(get(async || "running"))));
        assert_eq!(metrics.await, (200, "running".to_owned()));
        assert_eq!(ask(&open, "/healthz").await.1, "running");
    }
}

//! Protects the console from the other web sites that its visitors open.

use std::{net::IpAddr, sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::{Request, State},
    middleware::Next,
    response::{IntoResponse, Response},
};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use tokio::time::timeout;

use crate::{
    config::{ConsoleConfig, Mode},
    error::{Error, Result},
    pages,
    visit::Console,
};

/// The broker closes a connection about a minute after its last request began.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(55);
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Refuses foreign requests, limits the time of the others, and adds the headers for browsers.
pub(crate) async fn protect(
    State(console): State<Arc<Console>>,
    request: Request,
    next: Next,
) -> Response {
    let is_page = !request.uri().path().starts_with("/api/");
    let is_change = ![Method::GET, Method::HEAD].contains(request.method());
    let mut response = match check(&console.config, request.headers(), is_change) {
        Ok(()) => match timeout(RESPONSE_TIMEOUT, next.run(request)).await {
            Ok(response) => response,
            Err(_) => {
                let error = Error::unavailable("the request timed out: check the cluster's status");
                if is_change { error.indefinite() } else { error }.into_response()
            }
        },
        Err(error) => error.into_response(),
    };
    if is_page && let Some(error) = response.extensions_mut().remove::<Error>() {
        *response.body_mut() = Body::from(pages::error(&error, is_change).into_string());
        let html = HeaderValue::from_static("text/html; charset=utf-8");
        response.headers_mut().insert(header::CONTENT_TYPE, html);
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        let entry = response.headers_mut().entry(name);
        entry.or_insert(HeaderValue::from_static(value));
    }
    response
}

fn check(config: &ConsoleConfig, headers: &HeaderMap, is_change: bool) -> Result<()> {
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or(""));
    let host = text("host").unwrap_or("");
    // With DNS rebinding, a foreign site reaches this address under its own name.
    let name = without_port(host);
    let mut known = config.hosts.iter().map(|host| without_port(host));
    if name.parse::<IpAddr>().is_err()
        && !name.eq_ignore_ascii_case("localhost")
        && !known.any(|known| known.eq_ignore_ascii_case(name))
    {
        return Err(Error::new(
            StatusCode::FORBIDDEN,
            format_args!(
                "{name:?} is not a known name of this node: use its IP address, or add the name with --console-host"
            ),
        ));
    }
    if !is_change {
        return Ok(());
    }
    // Browsers send at least one of these headers with each change, and scripts cannot forge them.
    let is_foreign = match (text("sec-fetch-site"), text("origin")) {
        (Some(site), _) => site != "same-origin",
        (None, Some(origin)) => origin
            .split_once("://")
            .is_none_or(|(_, from)| from != host),
        (None, None) => false,
    };
    if is_foreign {
        let message = "the request comes from another web site: make the change in the console";
        return Err(Error::new(StatusCode::FORBIDDEN, message));
    }
    config.require(Mode::Full)
}

fn without_port(host: &str) -> &str {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if !port.contains(']') => name,
        _ => host,
    };
    name.trim_start_matches('[').trim_end_matches(']')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(headers: &[(&'static str, &'static str)], is_change: bool) -> bool {
        let config = ConsoleConfig {
            mode: Mode::Full,
            cluster: "node-1:9093".into(),
            hosts: vec!["node-1:9093".to_owned()],
            trace_url: None,
            registry: None,
        };
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(*name, HeaderValue::from_static(value));
        }
        check(&config, &map, is_change).is_ok()
    }

    #[test]
    fn only_addresses_and_known_names_are_accepted() {
        for host in [
            "localhost:9094",
            "10.0.0.1",
            "[::1]",
            "[::1]:80",
            "NODE-1:1",
        ] {
            assert!(is_accepted(&[("host", host)], false), "{host}");
        }
        for host in [
            "",
            "evil.example:9094",
            "localhost.evil.example",
            "node-1.x",
        ] {
            assert!(!is_accepted(&[("host", host)], false), "{host}");
        }
    }

    #[test]
    fn other_sites_cannot_make_changes() {
        let host = ("host", "localhost:9094");
        assert!(is_accepted(&[host], true));
        for (header, expected) in [
            (("sec-fetch-site", "same-origin"), true),
            (("sec-fetch-site", "same-site"), false),
            (("sec-fetch-site", "cross-site"), false),
            (("origin", "http://localhost:9094"), true),
            (("origin", "http://localhost:8080"), false),
            (("origin", "null"), false),
        ] {
            assert_eq!(is_accepted(&[host, header], true), expected, "{header:?}");
        }
    }
}

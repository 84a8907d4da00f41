//! A blocking client for the HTTP port of a broker.

use std::{
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    time::Duration,
};

use anyhow::Result;
use base64::{Engine, prelude::BASE64_STANDARD};

use crate::tls::encrypt;

/// A request without its login.
#[derive(Clone, Copy, Debug)]
pub struct HttpRequest<'a> {
    /// Such as `GET`.
    pub method: &'a str,
    /// With the query.
    pub path: &'a str,
    /// Further lines of the head.
    pub headers: &'a [&'a str],
    /// It can be empty.
    pub body: &'a str,
}

impl<'a> HttpRequest<'a> {
    /// Returns a `GET` without further headers.
    pub fn get(path: &'a str) -> Self {
        Self {
            method: "GET",
            path,
            headers: &[],
            body: "",
        }
    }
}

/// Returns the response with its headers. With `ca`, the request uses TLS.
pub(crate) fn send(
    address: &str,
    ca: Option<&Path>,
    request: HttpRequest<'_>,
    login: Option<(&str, &str)>,
) -> Result<String> {
    let HttpRequest {
        method,
        path,
        headers,
        body,
    } = request;
    let mut head = format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
    head.extend(headers.iter().flat_map(|it| [it, "\r\n"]));
    if let Some((user, password)) = login {
        let encoded = BASE64_STANDARD.encode(format!("{user}:{password}"));
        head += &format!("Authorization: Basic {encoded}\r\n");
    }
    head += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    let Some(ca) = ca else {
        return exchange(stream, &head);
    };
    exchange(encrypt(stream, ca)?, &head)
}

fn exchange(mut stream: impl Read + Write, request: &str) -> Result<String> {
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

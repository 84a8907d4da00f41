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

/// Returns the response with its headers. With `ca`, the request uses TLS.
pub(crate) fn get(
    address: &str,
    ca: Option<&Path>,
    path: &str,
    login: Option<(&str, &str)>,
) -> Result<String> {
    let mut head = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
    if let Some((user, password)) = login {
        let encoded = BASE64_STANDARD.encode(format!("{user}:{password}"));
        head += &format!("Authorization: Basic {encoded}\r\n");
    }
    head += "\r\n";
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

//! Building requests of any kind, sending them, and finding the errors in their responses.

use std::{fmt::Debug, time::Duration};

use tokio::io::{AsyncRead, AsyncWrite};

use super::Client;
use crate::wire::{Call, Reader, messages::api_versions_request::ApiVersionsRequest};

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    pub(super) async fn post<R: Call>(&mut self, request: &R, version: i16) {
        let (key, _, flexible_from) = R::API;
        let header_version = 1 + i16::from(version >= flexible_from);
        self.send_headed((key, version), 1, header_version, |w| {
            request.write(w, version)
        })
        .await;
    }

    pub(super) async fn response<R: Call>(&mut self, version: i16) -> R::Response {
        decode::<R>(self.receive().await.1, version)
    }

    pub(super) async fn ask_in<R: Call>(&mut self, request: &R, version: i16) -> R::Response {
        self.post(request, version).await;
        self.response::<R>(version).await
    }

    /// Sends a request in its last version.
    pub(super) async fn ask<R: Call>(&mut self, request: &R) -> R::Response {
        let (_, (_, last), _) = R::API;
        self.ask_in(request, last).await
    }

    /// Repeats a request until its response has no error.
    pub(super) async fn ask_until_ok<R: Call>(&mut self, request: &R) -> R::Response {
        loop {
            let response = self.ask(request).await;
            if codes(&response).is_empty() {
                return response;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

pub(super) fn decode<R: Call>(body: bytes::Bytes, version: i16) -> R::Response {
    let (key, _, flexible_from) = R::API;
    let has_tags = version >= flexible_from && key != ApiVersionsRequest::KEY;
    R::read(
        &mut Reader::new(body.slice(usize::from(has_tags)..)),
        version,
    )
    .unwrap()
}

/// Returns the errors of any response: the depth of the struct, starting with 1, and the code.
pub(super) fn errors(response: &impl Debug) -> Vec<(usize, i16)> {
    let text = format!("{response:#?}");
    let fields = text.lines().filter_map(|line| {
        let (indent, code) = line.split_once(" error_code: ")?;
        Some((
            indent.len().div_ceil(8),
            code.trim_end_matches(',').parse().unwrap(),
        ))
    });
    fields.filter(|(_, code)| *code != 0).collect()
}

pub(super) fn codes(response: &impl Debug) -> Vec<i16> {
    errors(response).into_iter().map(|(_, code)| code).collect()
}

/// Returns a message that differs from the default in a few fields.
pub(super) fn build<T: Default>(fill: impl FnOnce(&mut T)) -> T {
    let mut message = T::default();
    fill(&mut message);
    message
}

/// Appends a default element to an array of a message.
pub(super) fn add<T: Default>(array: &mut Vec<T>) -> &mut T {
    array.push(T::default());
    array.last_mut().unwrap()
}

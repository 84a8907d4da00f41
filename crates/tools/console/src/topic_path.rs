//! The parameters of a path that begins with a topic.

use std::sync::Arc;

use axum::{
    extract::{FromRequestParts, Path},
    response::{IntoResponse, Response},
};
use http::request::Parts;
use serde::{Deserialize, de::DeserializeOwned};

use crate::{
    error::Error,
    visit::{Console, Visit},
};

/// Like [`Path`], but replaces the name of a queue or a stream by that of its topic or group.
#[derive(Debug)]
pub(crate) struct TopicPath<T>(pub(crate) T);

pub(crate) trait Segments: DeserializeOwned + Send + Sync {
    fn topic(&self) -> &str;
    fn with_topic(self, topic: String) -> Self;

    fn group_mut(&mut self) -> Option<&mut String> {
        None
    }
}

impl Segments for String {
    fn topic(&self) -> &str {
        self
    }

    fn with_topic(self, topic: String) -> Self {
        topic
    }
}

/// A topic and a group. The default group of a queue has the name of the topic.
impl Segments for (String, String) {
    fn topic(&self) -> &str {
        &self.0
    }

    fn with_topic(self, topic: String) -> Self {
        match self.0 == self.1 {
            true => (topic.clone(), topic),
            false => (topic, self.1),
        }
    }

    fn group_mut(&mut self) -> Option<&mut String> {
        Some(&mut self.1)
    }
}

/// A topic, a partition and an offset.
impl Segments for (String, u32, u64) {
    fn topic(&self) -> &str {
        &self.0
    }

    fn with_topic(self, topic: String) -> Self {
        (topic, self.1, self.2)
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct KeySegments {
    pub(crate) topic: String,
    pub(crate) key: String,
}

impl Segments for KeySegments {
    fn topic(&self) -> &str {
        &self.topic
    }

    fn with_topic(self, topic: String) -> Self {
        Self { topic, ..self }
    }
}

impl<T: Segments> FromRequestParts<Arc<Console>> for TopicPath<T> {
    type Rejection = Response;

    async fn from_request_parts(
        parts: &mut Parts,
        console: &Arc<Console>,
    ) -> Result<Self, Response> {
        let path = Path::<T>::from_request_parts(parts, console).await;
        let Path(segments) = path.map_err(IntoResponse::into_response)?;
        let visit = Visit::from_request_parts(parts, console).await;
        let visit = visit.map_err(IntoResponse::into_response)?;
        let operations = visit.client().operations();
        let topic = operations.resolve_topic(segments.topic()).await;
        let topic = topic.map_err(|error| Error::from(error).into_response())?;
        let mut segments = segments.with_topic(topic.clone());
        if let Some(group) = segments.group_mut() {
            let resolved = operations.resolve_group(&topic, group).await;
            *group = resolved.map_err(|error| Error::from(error).into_response())?;
        }
        Ok(Self(segments))
    }
}

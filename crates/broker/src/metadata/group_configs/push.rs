//! Push subscriptions. A subscription is two settings of a queue's group, whose names end with the
//! id of the topic. It therefore never applies to another topic, even if that has the same name.
//!
//! Clients can neither read nor write these settings as settings.

use std::collections::HashMap;

use quipu_auth::{ExposeSecret, SecretString, SigningSecret};
use quipu_model::TopicId;
use quipu_transport::tls::HttpUrl;

use super::config::{PUSH_PREFIX, TOPIC_PREFIX, invalid};
use crate::error::BrokerError;

const URL_PREFIX: &str = "quipu.push.url.";
const SECRET_PREFIX: &str = "quipu.push.secret.";

/// The endpoint to which the brokers deliver the messages of a queue.
#[derive(Clone, Debug)]
pub(crate) struct PushTarget {
    pub(crate) url: HttpUrl,
    pub(crate) secret: SigningSecret,
}

impl PushTarget {
    /// Returns the settings for a target. Without a secret, the stored one stays.
    ///
    /// # Errors
    /// Returns an error if the URL or the secret is invalid.
    pub(crate) fn settings(
        topic: TopicId,
        url: &str,
        secret: Option<&SecretString>,
    ) -> Result<HashMap<String, String>, BrokerError> {
        let url = url.parse::<HttpUrl>();
        let url = url.map_err(|error| invalid(error.to_string()))?;
        let mut settings = HashMap::from([(format!("{URL_PREFIX}{topic}"), url.to_string())]);
        if let Some(secret) = secret.map(ExposeSecret::expose_secret) {
            SigningSecret::parse(secret).map_err(|error| invalid(error.to_string()))?;
            settings.insert(format!("{SECRET_PREFIX}{topic}"), secret.to_owned());
        }
        Ok(settings)
    }

    pub(super) fn stored(topic: TopicId, settings: &HashMap<String, String>) -> Option<Self> {
        let get = |prefix| settings.get(&format!("{prefix}{topic}"));
        Some(Self {
            url: get(URL_PREFIX)?.parse().ok()?,
            secret: SigningSecret::parse(get(SECRET_PREFIX)?).ok()?,
        })
    }
}

pub(crate) fn is_push_setting(name: &str) -> bool {
    name.starts_with(PUSH_PREFIX)
}

pub(crate) fn is_secret_setting(name: &str) -> bool {
    name.starts_with(SECRET_PREFIX)
}

/// Removes the subscriptions whose queues are gone, and returns the number of the others.
///
/// # Errors
/// Returns an error if a subscription has no secret.
pub(super) fn prune(settings: &mut HashMap<String, String>) -> Result<usize, BrokerError> {
    let urls = settings.keys().filter_map(|it| it.strip_prefix(URL_PREFIX));
    let topics: Vec<_> = urls.map(str::to_owned).collect();
    let mut remaining = 0;
    for topic in topics {
        let secret = format!("{SECRET_PREFIX}{topic}");
        if !settings.contains_key(&format!("{TOPIC_PREFIX}{topic}")) {
            settings.remove(&format!("{URL_PREFIX}{topic}"));
            settings.remove(&secret);
        } else if settings.contains_key(&secret) {
            remaining += 1;
        } else {
            let message = "the push subscription is new: give it a signing secret";
            return Err(invalid(message.to_owned()));
        }
    }
    Ok(remaining)
}

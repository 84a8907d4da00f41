//! Push subscriptions. A subscription is a few settings of a queue's group, whose names end with
//! the id of the topic. It therefore never applies to another topic, even one with the same name.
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
/// The setting contains the URL that responded with status 410. A late response therefore does not
/// disable the next URL.
const GONE_PREFIX: &str = "quipu.push.gone.";

/// The endpoint to which the brokers deliver the messages of a queue.
#[derive(Clone, Debug)]
pub struct PushTarget {
    pub url: HttpUrl,
    pub secret: SigningSecret,
    /// Whether the endpoint has asked to receive nothing more.
    pub is_disabled: bool,
}

impl PushTarget {
    /// Returns the settings for a target. Without a secret, the stored one stays.
    ///
    /// # Errors
    /// Returns an error if the URL or the secret is invalid.
    pub fn settings(
        topic: TopicId,
        url: &str,
        secret: Option<&SecretString>,
    ) -> Result<HashMap<String, String>, BrokerError> {
        let url = url.parse::<HttpUrl>();
        let url = url.map_err(|error| invalid(error.to_string()))?;
        let checked = url.check_destination();
        checked.map_err(|error| invalid(error.to_string()))?;
        let mut settings = HashMap::from([(format!("{URL_PREFIX}{topic}"), url.to_string())]);
        if let Some(secret) = secret.map(ExposeSecret::expose_secret) {
            SigningSecret::parse(secret).map_err(|error| invalid(error.to_string()))?;
            settings.insert(format!("{SECRET_PREFIX}{topic}"), secret.to_owned());
        }
        Ok(settings)
    }

    /// Returns the settings that disable this target.
    pub fn disabled(&self, topic: TopicId) -> HashMap<String, String> {
        HashMap::from([(Self::disabling_setting(topic), self.url.to_string())])
    }

    pub fn disabling_setting(topic: TopicId) -> String {
        format!("{GONE_PREFIX}{topic}")
    }

    pub(super) fn stored(topic: TopicId, settings: &HashMap<String, String>) -> Option<Self> {
        let get = |prefix| settings.get(&format!("{prefix}{topic}"));
        Some(Self {
            url: get(URL_PREFIX)?.parse().ok()?,
            secret: SigningSecret::parse(get(SECRET_PREFIX)?).ok()?,
            is_disabled: get(GONE_PREFIX) == get(URL_PREFIX),
        })
    }
}

pub fn is_push_setting(name: &str) -> bool {
    name.starts_with(PUSH_PREFIX)
}

pub(crate) fn is_secret_setting(name: &str) -> bool {
    name.starts_with(SECRET_PREFIX)
}

/// Returns the form of a setting's value for logs and for the history.
pub(crate) fn shown_setting(name: &str, value: &str) -> String {
    let is_url = name.starts_with(URL_PREFIX) || name.starts_with(GONE_PREFIX);
    let url = is_url.then(|| value.parse::<HttpUrl>().ok()).flatten();
    match url {
        Some(url) => url.redacted(),
        None if is_push_setting(name) => "(hidden)".to_owned(),
        None => value.to_owned(),
    }
}

/// Removes the subscriptions whose queues are gone, and returns the number of the others.
///
/// # Errors
/// Returns an error if a subscription has no secret.
pub(super) fn prune(settings: &mut HashMap<String, String>) -> Result<usize, BrokerError> {
    let is_obsolete = |name: &&String| {
        let topic = name.strip_prefix(GONE_PREFIX);
        topic.is_some_and(|topic| !settings.contains_key(&format!("{TOPIC_PREFIX}{topic}")))
    };
    let obsolete: Vec<_> = settings.keys().filter(is_obsolete).cloned().collect();
    settings.retain(|name, _| !obsolete.contains(name));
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

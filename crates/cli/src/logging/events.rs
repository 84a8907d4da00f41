//! Copies warnings and errors from the log to the events of the node.

use std::fmt::{self, Write};

use quipu_broker::{EventLog, NodeEvent};
use quipu_storage::io::{Clock, SystemClock};
use tracing::{Event, Level, Subscriber, field::Field};
use tracing_subscriber::{Layer, layer::Context};

use super::AUDIT_TARGET;

/// The fields that an event shows. Clients read the events, and other fields can contain values
/// from the configuration, such as a URL with a password.
const SHOWN_FIELDS: [&str; 10] = [
    "node",
    "peer",
    "address",
    "topic",
    "topic_id",
    "partition",
    "offset",
    "group",
    "transactional_id",
    "error",
];

pub(super) struct EventLayer(pub(super) EventLog);

impl<S: Subscriber> Layer<S> for EventLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        if *metadata.level() > Level::WARN || metadata.target() == AUDIT_TARGET {
            return;
        }
        let (mut message, mut fields) = (String::new(), String::new());
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            // A write to a string cannot fail.
            let _ = match field.name() {
                "message" => write!(message, "{value:?}"),
                name if SHOWN_FIELDS.contains(&name) => write!(fields, " {name}={value:?}"),
                _ => Ok(()),
            };
        });
        self.0.push(NodeEvent {
            time: SystemClock::default().now(),
            is_error: *metadata.level() == Level::ERROR,
            message: message + &fields,
        });
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn events_omit_the_audit_log_and_unknown_fields() {
        let log = EventLog::default();
        let subscriber = tracing_subscriber::registry().with(EventLayer(log.clone()));
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!("started");
            tracing::warn!(target: "quipu::audit", "refused");
            tracing::warn!(source = "https://ada:secret@keys", partition = 3, "no keys");
            tracing::error!(error = %"full", "the store failed");
        });
        let events = log.read().into_iter().map(|it| (it.is_error, it.message));
        let expected = [
            (true, "the store failed error=full".to_owned()),
            (false, "no keys partition=3".to_owned()),
        ];
        assert_eq!(events.collect::<Vec<_>>(), expected);
    }
}

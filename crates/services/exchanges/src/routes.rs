//! Declares and deletes exchanges and bindings.

use std::sync::atomic::Ordering;

use quipu_metadata::BrokerError;
use quipu_proto::internal::v1::{AmqpBinding, AmqpExchange, amqp_entry::Kind};

use crate::{
    entries::{exchange_key, key_of, put, remove},
    error::{ExchangeError, Refusal},
    json,
    names::predefined,
    queue::{Queue, subject},
    routing::{ALTERNATE, DELAYED, DELAYED_TYPE, MATCH_MODES, TYPES, routing_type},
    sync::TopologyCopy,
    table::{Table, Value},
};

/// The number of times that a request decides again after another client has changed its subject.
pub(crate) const MAX_ATTEMPTS: usize = 400;

/// Checks that a redeclaration repeats a flag or an argument.
pub(crate) fn check_same(
    subject: &str,
    name: &str,
    received: Option<Value>,
    current: Option<Value>,
) -> Result<(), ExchangeError> {
    let is_same = match (&received, &current) {
        (Some(received), Some(current)) => received.is_equivalent(current),
        _ => received == current,
    };
    let show = |value: Option<Value>| match value.map(|it| json::of_value(&it)) {
        None => "none".to_owned(),
        Some(serde_json::Value::String(text)) => format!("'{text:.40}'"),
        Some(other) => format!("'{:.40}'", other.to_string()),
    };
    is_same.then_some(()).ok_or_else(|| {
        Refusal::Precondition.error(format!(
            "inequivalent arg '{name}' for {subject}: received {} but current is {}",
            show(received),
            show(current)
        ))
    })
}

pub(crate) fn check_flag(
    subject: &str,
    name: &str,
    received: bool,
    current: bool,
) -> Result<(), ExchangeError> {
    check_same(
        subject,
        name,
        Some(Value::boolean(received)),
        Some(Value::boolean(current)),
    )
}

pub(crate) fn check_unreserved(kind: &str, name: &str) -> Result<(), ExchangeError> {
    match name.starts_with("amq.") {
        true => Err(Refusal::AccessRefused.error(format!(
            "{kind} name '{name}' contains reserved prefix 'amq.*'"
        ))),
        false => Ok(()),
    }
}

fn check_not_default(exchange: &str) -> Result<(), ExchangeError> {
    match exchange.is_empty() {
        true => {
            Err(Refusal::AccessRefused.error("operation not permitted on the default exchange"))
        }
        false => Ok(()),
    }
}

fn check_exchange(vhost: &str, new: &AmqpExchange) -> Result<(), ExchangeError> {
    check_not_default(&new.name)?;
    if !TYPES.contains(&&*routing_type(new)) {
        return Err(Refusal::Precondition.error(match &*new.r#type {
            DELAYED => format!(
                "invalid argument: '{DELAYED_TYPE}' must be direct, fanout, topic or headers"
            ),
            other => format!(
                "unknown exchange type '{other}': use direct, fanout, topic, headers or {DELAYED}"
            ),
        }));
    }
    match Table::stored(&new.arguments)
        .get(ALTERNATE)
        .is_some_and(|it| it.as_text().is_none())
    {
        true => Err(Refusal::Precondition.error(format!(
            "invalid arg '{ALTERNATE}' for {}: use a string",
            subject("exchange", vhost, &new.name)
        ))),
        false => Ok(()),
    }
}

fn check_equivalent(
    vhost: &str,
    new: &AmqpExchange,
    known: &AmqpExchange,
) -> Result<(), ExchangeError> {
    let subject = &subject("exchange", vhost, &new.name);
    let kind = |it: &AmqpExchange| Some(Value::text(it.r#type.clone()));
    check_same(subject, "type", kind(new), kind(known))?;
    check_flag(subject, "durable", new.durable, known.durable)?;
    check_flag(subject, "auto_delete", new.auto_delete, known.auto_delete)?;
    check_flag(subject, "internal", new.internal, known.internal)?;
    let argument = |it: &AmqpExchange, name| Table::stored(&it.arguments).get(name);
    check_same(
        subject,
        ALTERNATE,
        argument(new, ALTERNATE),
        argument(known, ALTERNATE),
    )?;
    match &*new.r#type {
        DELAYED => check_same(
            subject,
            DELAYED_TYPE,
            argument(new, DELAYED_TYPE),
            argument(known, DELAYED_TYPE),
        ),
        _ => Ok(()),
    }
}

impl TopologyCopy {
    fn known_exchange(&self, vhost: &str, name: &str) -> Option<AmqpExchange> {
        self.read().vhost(vhost)?.exchanges.get(name).cloned()
    }

    /// # Errors
    /// Returns an error if the exchange does not exist.
    pub async fn find_exchange(
        &self,
        vhost: &str,
        name: &str,
    ) -> Result<AmqpExchange, ExchangeError> {
        self.ensure_current().await?;
        if self.known_exchange(vhost, name).is_none() {
            self.refresh().await?;
        }
        self.known_exchange(vhost, name)
            .ok_or_else(|| ExchangeError::missing("exchange", vhost, name))
    }

    /// Creates an exchange unless an equivalent one exists. Only a creation calls `authorize`.
    ///
    /// # Errors
    /// Returns an error if the exchange is invalid, or differs from the existing one.
    pub async fn declare_exchange(
        &self,
        vhost: &str,
        new: AmqpExchange,
        authorize: &(dyn Fn() -> Result<(), BrokerError> + Sync),
    ) -> Result<(), ExchangeError> {
        check_exchange(vhost, &new)?;
        self.refresh().await?;
        for attempt in 0..MAX_ATTEMPTS {
            if let Some(known) = self.known_exchange(vhost, &new.name) {
                if attempt > 0 {
                    self.propagate().await;
                }
                return check_equivalent(vhost, &new, &known);
            }
            check_unreserved("exchange", &new.name)?;
            authorize()?;
            self.change(put(vhost, Kind::Exchange(new.clone()), Some(0)))
                .await?;
        }
        Err(ExchangeError::contended(&new.name))
    }

    /// Deletes an exchange with its bindings, if it exists.
    ///
    /// # Errors
    /// Returns an error if the exchange is predefined, or has bindings despite `if_unused`.
    pub async fn delete_exchange(
        &self,
        vhost: &str,
        name: &str,
        if_unused: bool,
    ) -> Result<(), ExchangeError> {
        check_not_default(name)?;
        if predefined(name).is_some() {
            return Err(Refusal::AccessRefused.error(format!(
                "deletion of system {} not allowed",
                subject("exchange", vhost, name)
            )));
        }
        self.refresh().await?;
        if if_unused
            && self
                .read()
                .vhost(vhost)
                .is_some_and(|it| it.bindings.contains_key(name))
        {
            return Err(
                Refusal::Precondition.error(format!("{} in use", subject("exchange", vhost, name)))
            );
        }
        self.remove_entry(exchange_key(vhost, name)).await
    }

    async fn remove_entry(&self, key: String) -> Result<(), ExchangeError> {
        if self.read().entries.contains_key(&key) {
            self.change(remove(key, None)).await?;
            self.propagate().await;
        }
        Ok(())
    }

    /// Adds a binding. `queue` is its destination, unless that is an exchange.
    ///
    /// # Errors
    /// Returns an error if an end does not exist.
    pub async fn bind(
        &self,
        vhost: &str,
        binding: AmqpBinding,
        queue: Option<&Queue>,
    ) -> Result<(), ExchangeError> {
        check_not_default(&binding.source)?;
        check_not_default(&binding.destination)?;
        self.refresh().await?;
        let key = key_of(vhost, &Kind::Binding(binding.clone()));
        if self.confirm_binding(&key).await {
            return Ok(());
        }
        let source = self.find_exchange(vhost, &binding.source).await?;
        let mode = Table::stored(&binding.arguments).get("x-match");
        if routing_type(&source) == "headers"
            && mode.is_some_and(|it| !MATCH_MODES.contains(&it.as_text().unwrap_or_default()))
        {
            return Err(Refusal::Precondition
                .error(format!("invalid x-match: use {}", MATCH_MODES.join(" or "))));
        }
        match queue {
            Some(queue) if queue.options.shared_topic.is_some() => {
                return Err(Refusal::Precondition.error(format!(
                    "{queue} only reads a topic: write to that topic with a Kafka or gRPC client"
                )));
            }
            Some(queue) => self.ensure_entry(queue).await?,
            None => drop(self.find_exchange(vhost, &binding.destination).await?),
        }
        let (source, destination) = (binding.source.clone(), binding.destination.clone());
        self.change(put(vhost, Kind::Binding(binding), Some(0)))
            .await?;
        if !self.confirm_binding(&key).await {
            self.find_exchange(vhost, &source).await?;
            return Err(ExchangeError::missing(
                if queue.is_some() { "queue" } else { "exchange" },
                vhost,
                &destination,
            ));
        }
        Ok(())
    }

    /// Returns whether a binding exists, once all nodes route through it. Another client may have
    /// added it a moment ago.
    async fn confirm_binding(&self, key: &str) -> bool {
        let Some(number) = self.read().entries.get(key).map(|it| it.number) else {
            return false;
        };
        if number > self.propagated.load(Ordering::Relaxed) {
            self.propagate().await;
            self.propagated.fetch_max(number, Ordering::Relaxed);
        }
        true
    }

    /// Removes a binding, if it exists.
    ///
    /// # Errors
    /// Returns an error if the topology is unavailable.
    pub async fn unbind(&self, vhost: &str, binding: AmqpBinding) -> Result<(), ExchangeError> {
        check_not_default(&binding.source)?;
        self.refresh().await?;
        self.remove_entry(key_of(vhost, &Kind::Binding(binding)))
            .await
    }
}

//! OpenTelemetry spans with the attributes of the messaging conventions.

use std::fmt::Display;

use opentelemetry::{
    Context, KeyValue, SpanId, TraceFlags, TraceId, global,
    trace::{FutureExt, Link, SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt},
};
use quipu_model::{Offset, TraceContext};

/// A span of the global tracer provider. If it is not ended, it ends when it is dropped.
#[derive(Debug)]
pub(crate) struct MessagingSpan(Context);

impl MessagingSpan {
    /// Starts `send TOPIC` as a child of the current span. `existing` is the context that the
    /// record already has.
    pub(crate) fn send(topic: &str, existing: Option<TraceContext>) -> Self {
        let link = existing.as_ref().and_then(remote_span);
        Self::start("send", SpanKind::Producer, topic, link, &Context::current())
    }

    /// Starts `process TOPIC`. The sender's span is both its parent and its link, so that the
    /// `traceparent` of a record leads to all attempts.
    pub(crate) fn process(topic: &str, group: &str, sender: Option<TraceContext>) -> Self {
        let sender = sender.as_ref().and_then(remote_span);
        let parent = sender.clone().map_or_else(Context::new, |sender| {
            Context::new().with_remote_span_context(sender)
        });
        let span = Self::start("process", SpanKind::Consumer, topic, sender, &parent);
        span.set("messaging.consumer.group.name", group);
        span
    }

    fn start(
        operation: &'static str,
        kind: SpanKind,
        topic: &str,
        link: Option<SpanContext>,
        parent: &Context,
    ) -> Self {
        let span = SpanBuilder::from_name(format!("{operation} {topic}"))
            .with_kind(kind)
            .with_links(link.into_iter().map(Link::with_context).collect())
            .with_attributes([
                KeyValue::new("messaging.system", "quipu"),
                KeyValue::new("messaging.operation.name", operation),
                KeyValue::new("messaging.operation.type", operation),
                KeyValue::new("messaging.destination.name", topic.to_owned()),
            ])
            .start_with_context(&global::tracer("quipu-client"), parent);
        Self(parent.with_span(span))
    }

    fn set(&self, name: &'static str, value: impl Display) {
        let span = self.0.span();
        if span.is_recording() {
            span.set_attribute(KeyValue::new(name, value.to_string()));
        }
    }

    pub(crate) fn set_position(&self, partition: u32, offset: Option<Offset>) {
        self.set("messaging.destination.partition.id", partition);
        if let Some(offset) = offset {
            self.set("messaging.message.id", format_args!("{partition}/{offset}"));
        }
    }

    /// Returns the context for a record, or `None` if the application does not trace.
    pub(crate) fn trace(&self) -> Option<TraceContext> {
        let span = self.0.span();
        let own = span.span_context();
        own.is_valid().then(|| TraceContext {
            parent: format!(
                "00-{}-{}-{:02x}",
                own.trace_id(),
                own.span_id(),
                own.trace_flags().to_u8()
            ),
            state: Some(own.trace_state().header()).filter(|state| !state.is_empty()),
        })
    }

    /// Makes this span the current one while `work` is polled.
    pub(crate) async fn around<T>(&self, work: impl Future<Output = T>) -> T {
        work.with_context(self.0.clone()).await
    }

    pub(crate) fn end(&self, error: Option<impl Display>) {
        let span = self.0.span();
        if let Some(error) = error {
            // The conventions prescribe this value if there is no fixed set of error types.
            self.set("error.type", "_OTHER");
            span.set_status(Status::error(error.to_string()));
        }
        span.end();
    }
}

fn remote_span(trace: &TraceContext) -> Option<SpanContext> {
    let mut fields = trace.parent.split('-').skip(1);
    let state = trace.state.as_deref().and_then(|state| state.parse().ok());
    Some(SpanContext::new(
        TraceId::from_hex(fields.next()?).ok()?,
        SpanId::from_hex(fields.next()?).ok()?,
        TraceFlags::new(u8::from_str_radix(fields.next()?, 16).ok()?),
        true,
        state.unwrap_or_default(),
    ))
}

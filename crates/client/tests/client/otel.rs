//! Tests the spans of the feature `otel` against a fake broker.

use std::{
    borrow::Cow,
    cell::OnceCell,
    collections::HashMap,
    future::ready,
    sync::Arc,
    time::{Duration, SystemTime},
};

use opentelemetry::{
    Context, InstrumentationScope, KeyValue, TraceFlags, global,
    trace::{
        FutureExt, Span, SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt, Tracer,
        TracerProvider,
    },
};
use quipu_client::{Failure, ProducerConfig, Record, TraceContext, Work, Worker, WorkerConfig};
use tokio::{sync::mpsc, time::timeout};

use crate::fake::{Broker, ProduceBehavior, TOPIC};

thread_local! {
    /// Receives the spans of this thread. The provider is global, and other tests must see none.
    static ENDED: OnceCell<mpsc::UnboundedSender<Recorded>> = const { OnceCell::new() };
}

/// Reports each span when it ends. The SDK would become a dependency of every test build.
struct Recorder;

#[derive(Clone)]
struct Recorded {
    builder: SpanBuilder,
    own: SpanContext,
    parent: SpanContext,
    status: Status,
    ended: Option<mpsc::UnboundedSender<Recorded>>,
}

impl TracerProvider for Recorder {
    type Tracer = Self;

    fn tracer_with_scope(&self, _: InstrumentationScope) -> Self {
        Self
    }
}

impl Tracer for Recorder {
    type Span = Recorded;

    fn build_with_context(&self, builder: SpanBuilder, parent: &Context) -> Recorded {
        let parent = parent.span().span_context().clone();
        let ended = ENDED.with(|ended| ended.get().cloned());
        // Without a provider, a span has the context of its parent.
        let own = ended.as_ref().map_or(parent.clone(), |_| {
            let id = rand::random::<u64>().into();
            let state = parent.trace_state().clone();
            SpanContext::new(parent.trace_id(), id, parent.trace_flags(), false, state)
        });
        Recorded {
            builder,
            own,
            parent,
            status: Status::Unset,
            ended,
        }
    }
}

impl Span for Recorded {
    fn span_context(&self) -> &SpanContext {
        &self.own
    }

    fn is_recording(&self) -> bool {
        self.ended.is_some()
    }

    fn set_attribute(&mut self, attribute: KeyValue) {
        let attributes = self.builder.attributes.get_or_insert_default();
        attributes.push(attribute);
    }

    fn set_status(&mut self, status: Status) {
        self.status = status;
    }

    fn end_with_timestamp(&mut self, _: SystemTime) {
        if let Some(ended) = &self.ended {
            ended.send(self.clone()).unwrap();
        }
    }

    fn add_event_with_timestamp<T>(&mut self, _: T, _: SystemTime, _: Vec<KeyValue>)
    where
        T: Into<Cow<'static, str>>,
    {
    }

    fn update_name<T: Into<Cow<'static, str>>>(&mut self, _: T) {}

    fn add_link(&mut self, _: SpanContext, _: Vec<KeyValue>) {}
}

impl Recorded {
    /// Checks the name, the kind and the attributes, and returns the other attributes.
    fn check(&self, operation: &str, kind: SpanKind) -> HashMap<String, String> {
        assert_eq!(self.builder.name, format!("{operation} {TOPIC}"));
        assert_eq!(self.builder.span_kind, Some(kind));
        let attributes = self.builder.attributes.iter().flatten();
        let mut attributes: HashMap<_, _> = attributes
            .map(|it| (it.key.to_string(), it.value.to_string()))
            .collect();
        for (name, value) in [
            ("messaging.system", "quipu"),
            ("messaging.operation.name", operation),
            ("messaging.operation.type", operation),
            ("messaging.destination.name", TOPIC),
            ("messaging.destination.partition.id", "0"),
        ] {
            assert_eq!(attributes.remove(name).as_deref(), Some(value), "{name}");
        }
        attributes
    }

    fn link(&self) -> &SpanContext {
        &self.builder.links.as_ref().unwrap()[0].span_context
    }
}

#[tokio::test(start_paused = true)]
async fn trace_continues_from_the_sender_to_the_handler() {
    let (ended, mut spans) = mpsc::unbounded_channel();
    ENDED.with(|cell| cell.set(ended)).unwrap();
    global::set_tracer_provider(Recorder);
    let mut next = async || {
        let span = timeout(Duration::from_secs(3600), spans.recv()).await;
        span.unwrap().unwrap()
    };
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let client = broker.client();
    let producer = client.producer(ProducerConfig::default()).await.unwrap();
    let stored =
        |index: usize| TraceContext::from_headers(&broker.records(TOPIC, 0)[index].headers);

    let state = "shop=1".parse().unwrap();
    let request = SpanContext::new(7.into(), 8.into(), TraceFlags::SAMPLED, true, state);
    let context = Context::new().with_remote_span_context(request.clone());
    let sending = producer.send(Record::new(TOPIC).value("a"));
    sending.with_context(context).await.unwrap();
    let send = next().await;
    send.check("send", SpanKind::Producer);
    assert_eq!(send.parent, request);
    let trace = TraceContext {
        parent: format!("00-{:032x}-{}-01", 7, send.own.span_id()),
        state: Some("shop=1".to_owned()),
    };
    assert_eq!(stored(0).as_ref(), Some(&trace));

    let fail_with_current_span = |_: Arc<Work>| {
        let current = Context::current().span().span_context().span_id();
        ready(Err(Failure::permanent(current)))
    };
    let worker = Worker::start(
        &client,
        WorkerConfig::new("g", TOPIC),
        fail_with_current_span,
    );
    let worker = worker.await.unwrap();
    let process = next().await;
    worker.close().await.unwrap();
    let attributes = process.check("process", SpanKind::Consumer);
    assert_eq!(attributes["messaging.consumer.group.name"], "g");
    assert_eq!(process.parent.span_id(), send.own.span_id());
    assert_eq!(process.parent.trace_state().header(), "shop=1");
    assert_eq!(*process.link(), process.parent);
    let cause = process.own.span_id().to_string();
    assert_eq!(process.status, Status::error(cause));

    // A record that is sent again, as in a redrive, stays in its trace.
    let again = Record::new(TOPIC).value("a").trace(&trace);
    producer.send(again).await.unwrap();
    assert_eq!(next().await.link().span_id(), send.own.span_id());
    assert_eq!(stored(1), Some(trace));
}

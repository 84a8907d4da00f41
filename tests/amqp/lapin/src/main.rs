//! Publishes with confirms, rejects a message, and reads its dead letter.

use futures_lite::StreamExt;
use lapin::{
    BasicProperties, Channel, Connection, ConnectionProperties, ExchangeKind,
    message::Delivery,
    options::*,
    types::{AMQPValue, FieldTable},
};

async fn first(channel: &Channel, queue: &str) -> lapin::Result<Delivery> {
    let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
    let mut consumer = channel
        .basic_consume(queue.into(), queue.into(), options, arguments)
        .await?;
    consumer.next().await.expect("the consumer has ended")
}

#[tokio::main]
async fn main() -> lapin::Result<()> {
    let url = std::env::args().nth(1).expect("the argument is the URL");
    let connection = Connection::connect(&url, ConnectionProperties::default()).await?;
    let (channel, none) = (connection.create_channel().await?, FieldTable::default);
    let mut arguments = none();
    for (name, value) in [
        ("x-dead-letter-exchange", ""),
        ("x-dead-letter-routing-key", "rust.dead"),
    ] {
        arguments.insert(name.into(), AMQPValue::LongString(value.into()));
    }
    channel
        .exchange_declare(
            "rust.events".into(),
            ExchangeKind::Topic,
            ExchangeDeclareOptions::default(),
            none(),
        )
        .await?;
    for (name, arguments) in [("rust.work", arguments), ("rust.dead", none())] {
        let queue = channel
            .queue_declare(name.into(), QueueDeclareOptions::durable(), arguments)
            .await?;
        println!(
            "queue: {}, {} messages",
            queue.name(),
            queue.message_count()
        );
    }
    channel
        .queue_bind(
            "rust.work".into(),
            "rust.events".into(),
            "order.*".into(),
            QueueBindOptions::default(),
            none(),
        )
        .await?;
    channel
        .confirm_select(ConfirmSelectOptions::default())
        .await?;
    for key in ["order.created", "invoice.created"] {
        let options = BasicPublishOptions {
            mandatory: true,
            immediate: false,
        };
        let properties = BasicProperties::default().with_correlation_id("7".into());
        let confirm = channel
            .basic_publish(
                "rust.events".into(),
                key.into(),
                options,
                b"body",
                properties,
            )
            .await?
            .await?;
        let is_ack = confirm.is_ack();
        println!(
            "{key}: ack {is_ack}, returned {:?}",
            confirm.take_message().map(|it| it.reply_code)
        );
    }
    first(&channel, "rust.work")
        .await?
        .reject(BasicRejectOptions::default())
        .await?;
    let letter = first(&channel, "rust.dead").await?;
    let headers = letter.properties.headers().clone().unwrap_or_default();
    let reason = headers
        .inner()
        .get("x-first-death-reason")
        .and_then(AMQPValue::as_long_string);
    println!(
        "dead letter: {}, {:?}, {:?}",
        letter.routing_key,
        letter.properties.correlation_id(),
        reason.map(ToString::to_string)
    );
    letter.ack(BasicAckOptions::default()).await?;
    connection.close(200, "done".into()).await
}

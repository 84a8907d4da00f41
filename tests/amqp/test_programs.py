"""Programs as users write them, with pika alone."""

import json

import pika

from client import TIMEOUT, unique


def connect(port):
    credentials = pika.PlainCredentials("guest", "guest")
    return pika.BlockingConnection(pika.ConnectionParameters("localhost", port, credentials=credentials))


def test_a_work_queue_with_dead_letters(port):
    orders, dead, billing, failed = map(unique, ["orders", "dead", "billing", "failed"])
    with connect(port) as connection:
        channel = connection.channel()
        channel.exchange_declare(orders, "topic", durable=True)
        channel.exchange_declare(dead, "fanout", durable=True)
        limits = {"x-message-ttl": 60_000, "x-dead-letter-exchange": dead, "x-max-length": 1000}
        channel.queue_declare(billing, durable=True, arguments=limits)
        channel.queue_bind(billing, orders, "order.*.created")
        channel.queue_declare(failed, durable=True)
        channel.queue_bind(failed, dead)
        for number in range(30):
            properties = pika.BasicProperties(
                delivery_mode=pika.DeliveryMode.Persistent,
                content_type="application/json",
                correlation_id=f"order-{number}",
                headers={"tenant": "north", "number": number},
            )
            channel.basic_publish(orders, "order.eu.created", json.dumps({"id": number}), properties)
            channel.basic_publish(orders, "order.eu.shipped", "not for billing")

    with connect(port) as connection:
        channel = connection.channel()
        channel.basic_qos(prefetch_count=10)
        for number, (method, properties, body) in zip(range(30), channel.consume(billing, inactivity_timeout=TIMEOUT), strict=False):
            assert json.loads(body) == {"id": number}
            assert (method.exchange, method.routing_key, method.redelivered) == (orders, "order.eu.created", False)
            assert (properties.content_type, properties.correlation_id) == ("application/json", f"order-{number}")
            assert (properties.delivery_mode, properties.headers) == (2, {"tenant": "north", "number": number})
            if number % 10:
                channel.basic_ack(method.delivery_tag)
            else:
                channel.basic_nack(method.delivery_tag, requeue=False)
        channel.cancel()

        letters = []
        for _, (method, properties, body) in zip(range(3), channel.consume(failed, inactivity_timeout=TIMEOUT), strict=False):
            [death] = properties.headers["x-death"]
            letters.append((json.loads(body)["id"], death["count"], death["queue"]))
            channel.basic_ack(method.delivery_tag)
        channel.cancel()
        assert letters == [(0, 1, billing), (10, 1, billing), (20, 1, billing)]
        assert [channel.queue_delete(queue).method.message_count for queue in (billing, failed)] == [0, 0]


def test_request_and_reply(port):
    requests, replies = unique("squares"), {}

    def serve(channel, method, properties, body):
        answer = pika.BasicProperties(correlation_id=properties.correlation_id)
        channel.basic_publish("", properties.reply_to, str(int(body) ** 2), answer)
        channel.basic_ack(method.delivery_tag)

    def collect(_channel, _method, properties, body):
        replies[properties.correlation_id] = int(body)

    with connect(port) as server, connect(port) as caller:
        serving = server.channel()
        serving.queue_declare(requests)
        serving.basic_qos(prefetch_count=1)
        serving.basic_consume(requests, serve)
        calling = caller.channel()
        inbox = calling.queue_declare("", exclusive=True).method.queue
        calling.basic_consume(inbox, collect, auto_ack=True)
        for number in range(10):
            calling.basic_publish("", requests, str(number), pika.BasicProperties(reply_to=inbox, correlation_id=str(number)))
            server.process_data_events(TIMEOUT)
            caller.process_data_events(TIMEOUT)
    assert replies == {str(number): number**2 for number in range(10)}

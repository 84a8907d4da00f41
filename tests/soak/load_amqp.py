"""A replicated queue with confirms, and queues and exchanges that come and go."""

import contextlib
import random

import pika

TIMEOUT = 60


@contextlib.contextmanager
def open_channel(worker):
    parameters = pika.ConnectionParameters(
        "127.0.0.1",
        worker.port("amqp"),
        heartbeat=30,
        blocked_connection_timeout=TIMEOUT,
    )
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield channel


def publish(worker):
    if worker.is_ending():
        return
    with open_channel(worker) as channel:
        # pika waits for each confirm, so a transaction carries most messages with one sync.
        batches = channel.connection.channel()
        batches.tx_select()
        for _ in worker.ticks(2):
            numbers = worker.take(9)
            for number in numbers:
                batches.basic_publish("", worker.name, worker.value(number))
            batches.tx_commit()
            worker.acknowledged(numbers)
            numbers = worker.take(1)
            channel.basic_publish(
                "", worker.name, worker.value(numbers[0]), mandatory=True
            )
            worker.acknowledged(numbers)


def consume(worker):
    with open_channel(worker) as channel:
        channel.basic_qos(prefetch_count=50)
        for delivery, _, body in channel.consume(worker.name):
            # A returned message is not noted, so the queue must deliver it again.
            if not delivery.redelivered and random.random() < 0.02:
                channel.basic_nack(delivery.delivery_tag)
            else:
                worker.read(body)
                channel.basic_ack(delivery.delivery_tag)


def churn(worker):
    """Routes a message to a replicated queue and to a volatile one."""

    def remove(name):
        with open_channel(worker) as channel:
            channel.queue_delete(name)
            channel.exchange_delete(name)

    for _ in worker.ticks(15):
        with worker.round(remove) as name, open_channel(worker) as channel:
            channel.exchange_declare(name, "fanout")
            declared = [
                channel.queue_declare(name, durable=True),
                channel.queue_declare("", exclusive=True),
            ]
            queues = [it.method.queue for it in declared]
            for queue in queues:
                channel.queue_bind(queue, name)
            channel.basic_publish(name, "", name, mandatory=True)
            for queue in queues:
                delivery, _, body = next(
                    channel.consume(queue, inactivity_timeout=TIMEOUT)
                )
                if delivery is None:
                    raise TimeoutError(f"no message in {queue}")
                worker.expect(body == name.encode(), f"{queue} has {body}")
                channel.basic_ack(delivery.delivery_tag)
                channel.cancel()

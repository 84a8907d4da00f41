"""Idempotent and transactional producers, and groups of both protocols."""

import contextlib
import functools
import random

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

TIMEOUT = 60
GONE = (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError.GROUP_ID_NOT_FOUND)


def settings(worker, protocol="kafka"):
    return {
        "bootstrap.servers": worker.addresses(protocol),
        "reconnect.backoff.max.ms": 2000,
        "log_level": 4,
    }


def produce(worker, protocol="kafka"):
    def report(number, error, message):
        if error:
            worker.note("error", f"delivery: {error}")
        elif message.offset() is None or message.offset() < 0:
            worker.note("ack", number)
        else:
            worker.note("ack", number, message.partition(), message.offset())

    if worker.is_ending():
        return
    producer = Producer(
        settings(worker, protocol)
        | {"enable.idempotence": True, "compression.type": "lz4"}
    )
    for _ in worker.ticks(2):
        key = str(worker.next)
        for number in worker.take(12):
            producer.produce(
                worker.name,
                worker.value(number),
                key,
                on_delivery=functools.partial(report, number),
            )
        producer.flush(1)
    producer.flush(TIMEOUT)


def produce_at_source(worker):
    produce(worker, "source")


def transact(worker):
    if worker.is_ending():
        return
    producer = Producer(settings(worker) | {"transactional.id": worker.name})
    producer.init_transactions(TIMEOUT)
    for _ in worker.ticks(3):
        producer.begin_transaction()
        numbers = worker.take(18)
        for number in numbers:
            producer.produce(worker.name, worker.value(number), str(number))
        if random.random() < 0.2:
            for number in numbers:
                worker.note("abort", number)
            producer.flush(TIMEOUT)
            producer.abort_transaction(TIMEOUT)
        else:
            producer.commit_transaction(TIMEOUT)
            worker.acknowledged(numbers)


def member(worker, group, protocol, topic):
    options = {
        "group.id": group,
        "group.protocol": protocol,
        "auto.offset.reset": "earliest",
        "fetch.wait.max.ms": 2000,
    }
    consumer = Consumer(
        settings(worker) | options | {"isolation.level": "read_committed"}
    )
    consumer.subscribe([topic])
    return contextlib.closing(consumer)


def consume(worker):
    protocol = "consumer" if worker.name == "transactions" else "classic"
    with member(worker, worker.name, protocol, worker.name) as consumer:
        while True:
            message = consumer.poll(5)
            if message is None:
                continue
            if not message.error():
                worker.read(message.value(), message.partition(), message.offset())
            elif message.error().fatal():
                raise KafkaException(message.error())
            else:
                worker.note("error", f"poll: {message.error()}")


def churn(worker):
    """Creates a topic and a group, passes a record through them, and deletes both."""

    def remove(name):
        for delete in (admin.delete_consumer_groups, admin.delete_topics):
            try:
                delete([name], request_timeout=TIMEOUT)[name].result()
            except KafkaException as error:
                if error.args[0].code() not in GONE:
                    raise

    for _ in worker.ticks(15):
        admin = AdminClient(settings(worker))
        with worker.round(remove) as name:
            admin.create_topics([NewTopic(name, 2, 3)], request_timeout=TIMEOUT)[
                name
            ].result()
            producer = Producer(settings(worker) | {"enable.idempotence": True})
            producer.produce(name, name)
            producer.flush(TIMEOUT)
            with member(
                worker, name, random.choice(["classic", "consumer"]), name
            ) as consumer:
                message = consumer.poll(TIMEOUT)
                if message is None or message.error():
                    raise TimeoutError(
                        f"no record in {name}: {message and message.error()}"
                    )
                worker.expect(
                    message.value() == name.encode(), f"{name} has {message.value()}"
                )

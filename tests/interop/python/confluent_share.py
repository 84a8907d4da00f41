"""The test program for the share consumer of confluent-kafka, which uses librdkafka."""

import logging
import time

from confluent_kafka import AcknowledgeType, Producer, ShareConsumer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, OffsetSpec
from connection import librdkafka_settings
from features import check, require, same, topic

CONNECTION = librdkafka_settings()
RECORDS = 200
TIMEOUT = 60

admin = AdminClient(CONNECTION)


def wait(futures):
    return [future.result(TIMEOUT) for future in futures.values()]


def new_queue(settings):
    """Creates a topic with one partition, and configures the group with the same name."""
    name = topic("share")
    wait(admin.create_topics([NewTopic(name, 1, 1)]))
    settings = {"share.auto.offset.reset": "earliest", **settings}
    entries = [ConfigEntry(*setting, incremental_operation=AlterConfigOpType.SET) for setting in settings.items()]
    wait(admin.incremental_alter_configs([ConfigResource("group", name, incremental_configs=entries)]))
    return name


def fill(name, count):
    producer = Producer({**CONNECTION, "batch.num.messages": 10})
    for number in range(count):
        producer.produce(name, str(number))
    same(producer.flush(TIMEOUT), 0)


def consumer(name, mode):
    member = ShareConsumer({**CONNECTION, "group.id": name, "share.acknowledgement.mode": mode, "max.poll.records": 10})
    member.subscribe([name])
    return member


def commit(member):
    errors = member.commit_sync()
    require(not any(errors.values()), errors)


def poll(member):
    """Waits for the next messages."""
    end = time.monotonic() + TIMEOUT
    while not (messages := list(member.poll(0.2))):
        require(time.monotonic() < end, "no record was delivered")
    for message in messages:
        require(message.error() is None, message.error())
    return messages


def handle(member, count, handler=lambda _: AcknowledgeType.ACCEPT):
    """Acknowledges the next deliveries as the handler decides. Returns at least `count` of them."""
    handled = []
    while len(handled) < count:
        for message in poll(member):
            member.acknowledge(message, handler(message))
            handled.append(message)
        commit(member)
    return handled


def shares():
    """A member receives all records of a partition except those that another member holds."""
    name = new_queue({})
    fill(name, RECORDS)
    with consumer(name, "implicit") as first, consumer(name, "explicit") as second:
        held = poll(first)
        require(len(held) < RECORDS, "one member holds all records")
        others = handle(second, RECORDS - len(held))
        commit(first)
    same(sorted(message.offset() for message in held + others), list(range(RECORDS)))


def acknowledges():
    """Released records are delivered again, and rejected ones are not."""
    name = new_queue({})
    fill(name, RECORDS)
    types = [AcknowledgeType.ACCEPT, AcknowledgeType.REJECT, AcknowledgeType.RELEASE]
    wanted = [(offset, 1) for offset in range(RECORDS)] + [(offset, 2) for offset in range(2, RECORDS, 3)]
    with consumer(name, "explicit") as member:
        handled = handle(member, len(wanted), lambda it: types[it.offset() % 3 if it.delivery_count() == 1 else 0])
    same(sorted((message.offset(), message.delivery_count()) for message in handled), sorted(wanted))


class Rejections(logging.Logger):
    """Counts rejected batches. librdkafka reports retryable errors only in its debug log."""

    count = 0

    def handle(self, record):
        self.count += "Broker: Request timed out" in record.getMessage()


def full_queue():
    """An idempotent producer retries while the queue is full, and stores each record once."""
    name = new_queue({"quipu.share.max.length": "40"})
    rejections, errors = Rejections("rejections"), []
    settings = {"enable.idempotence": True, "batch.num.messages": 5, "debug": "msg", "logger": rejections}
    producer = Producer({**CONNECTION, **settings})
    with consumer(name, "explicit") as member:
        # The limit applies once the group has read the partition.
        fill(name, 1)
        handle(member, 1)
        for number in range(RECORDS):
            producer.produce(name, str(number), on_delivery=lambda error, _: errors.append(error))
        end = time.monotonic() + TIMEOUT
        while rejections.count < 10:
            require(time.monotonic() < end, "the queue did not reject the producer")
            producer.poll(0.1)
        same([int(message.value()) for message in handle(member, RECORDS)], list(range(RECORDS)))
    producer.flush(TIMEOUT)
    same(errors, [None] * RECORDS)
    same(wait(admin.list_offsets({TopicPartition(name, 0): OffsetSpec.latest()}))[0].offset, RECORDS + 1)


check("members share records", shares)
check("accept, release and reject", acknowledges)
check("idempotent producer and a full queue", full_queue)

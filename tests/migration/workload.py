"""The programs that move: a transactional producer, and consumer groups."""

import time

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

from terminal import TIMEOUT

TOPIC = "orders"
PARTITIONS = 3


def produce(bootstrap, numbers, aborted=()):
    """Commits a record for each number, after an aborted transaction with the other numbers."""
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": "shop", "log_level": 3})
    producer.init_transactions(TIMEOUT)
    for some, end in [(aborted, producer.abort_transaction), (numbers, producer.commit_transaction)]:
        producer.begin_transaction()
        for number in some:
            producer.produce(TOPIC, str(number), f"key-{number}", number % PARTITIONS, headers={"n": str(number)})
        assert producer.flush(TIMEOUT) == 0
        end(TIMEOUT)


def read(bootstrap, group, commits=False):
    """Returns the committed records from the offsets of a group to the end, for each partition."""
    consumer = Consumer(
        {
            "bootstrap.servers": bootstrap,
            "group.id": group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
        }
    )
    consumer.subscribe([TOPIC])
    records, ends, deadline = [[] for _ in range(PARTITIONS)], {}, time.monotonic() + TIMEOUT
    while len(ends) < PARTITIONS:
        assert time.monotonic() < deadline, f"group {group} did not reach the end"
        record = consumer.poll(1)
        if record is None:
            continue
        if record.error():
            assert record.error().code() == KafkaError._PARTITION_EOF, record.error()
            ends[record.partition()] = record.offset()
        else:
            records[record.partition()].append((int(record.value()), record.key(), record.headers(), record.timestamp()))
    if commits:
        consumer.commit(offsets=[TopicPartition(TOPIC, *end) for end in ends.items()], asynchronous=False)
    consumer.close()
    return records


def numbers(records):
    return sorted(record[0] for partition in records for record in partition)

"""Writes and reads numbered records with confluent-kafka."""

import contextlib
import time

import confluent_kafka as kafka
from checks import require
from stage import WAIT

# Most tests break connections on purpose, so the clients log only critical errors.
SETTINGS = {"log_level": 2}


def value(label):
    return f"{label} ".ljust(200, ".").encode()


def require_same(found, expected, what):
    at = next((at for at, (one, other) in enumerate(zip(found, expected, strict=False)) if one != other), min(len(found), len(expected)))
    require(found == expected, f"{what}: {len(found)} instead of {len(expected)}; number {at} is {found[at : at + 1]} instead of {expected[at : at + 1]}")


def producer(cluster, settings=None):
    # Small batches give a segment many of them.
    own = {"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "batch.size": 8192}
    return kafka.Producer(SETTINGS | own | (settings or {}))


def write(writer, topic, labels, partition=0, timestamp=lambda label: 0):
    """Returns the offset and the value of each record, after all are acknowledged."""
    results = []
    for label in labels:
        writer.produce(topic, value(label), partition=partition, timestamp=timestamp(label), on_delivery=lambda *it: results.append(it))
    require(writer.flush(WAIT) == 0, f"records for {topic} were not acknowledged")
    errors = {str(error) for error, _ in results if error}
    require(not errors, errors)
    return [pair(record) for _, record in results]


def consumer(cluster, group="unused", settings=None):
    """Returns a consumer that reports an error where another one would reset its offset."""
    own = {"bootstrap.servers": cluster.bootstrap, "group.id": group, "auto.offset.reset": "error", "enable.auto.commit": False}
    return contextlib.closing(kafka.Consumer(SETTINGS | own | (settings or {})))


def pair(record):
    require(not record.error(), record.error())
    return record.offset(), record.value()


def take(reader, count):
    """Returns the offsets and the values of the next records."""
    records, end = [], time.monotonic() + WAIT
    while len(records) < count:
        require(time.monotonic() < end, f"only {len(records)} of {count} records arrived")
        records += map(pair, reader.consume(count - len(records), 0.2))
    return records


def read(cluster, topic, partition=0, start=0, isolation="read_committed"):
    """Returns the offsets and the values up to the end of a partition."""
    with consumer(cluster, settings={"isolation.level": isolation, "enable.partition.eof": True, "fetch.wait.max.ms": 50}) as reader:
        reader.assign([kafka.TopicPartition(topic, partition, start)])
        records = []
        while True:
            record = reader.poll(WAIT)
            require(record is not None, f"partition {partition} of {topic} stopped after {len(records)} records")
            if record.error() and record.error().code() == kafka.KafkaError._PARTITION_EOF:
                return records
            records.append(pair(record))


def read_in_group(cluster, topic, group, count, settings=None):
    """Joins a group, takes records, and commits the position after them."""
    with consumer(cluster, group, settings) as reader:
        reader.subscribe([topic])
        records = take(reader, count)
        errors = [it.error for it in reader.commit(asynchronous=False) if it.error]
        require(not errors, errors)
        return records


def committed(cluster, topic, group, partitions=1):
    with consumer(cluster, group) as reader:
        return reader.committed([kafka.TopicPartition(topic, it) for it in range(partitions)], WAIT)

"""The readers that backlogs.py describes. The arguments are a client and a topic. Only the clients
of this run are installed, so each function imports its own."""

import asyncio
import sys

from connection import aiokafka_settings, kafka_python_settings, librdkafka_settings
from features import require

CLIENT, TOPIC = sys.argv[1:]
TUNING = {
    "fetch_min_bytes": 1 << 20,
    "max_partition_fetch_bytes": 8 << 20,
    "isolation_level": "read_committed",
    "auto_offset_reset": "earliest",
    "enable_auto_commit": False,
}


def show(key):
    """Prints a key, and returns whether it is the last."""
    print(key.decode())
    return key == b"end"


def kafka_python():
    from kafka import KafkaConsumer, TopicPartition

    consumer = KafkaConsumer(**kafka_python_settings(), **TUNING, fetch_max_wait_ms=500)
    consumer.assign([TopicPartition(TOPIC, 0)])
    for record in consumer:
        if show(record.key):
            break
    consumer.close()


def confluent():
    from confluent_kafka import Consumer, TopicPartition

    tuning = {name.replace("_", "."): value for name, value in TUNING.items()}
    consumer = Consumer({**librdkafka_settings(), **tuning, "fetch.wait.max.ms": 500, "group.id": "backlog"})
    consumer.assign([TopicPartition(TOPIC, 0, 0)])
    while True:
        message = consumer.poll()
        require(not message.error(), message.error())
        if show(message.key()):
            break
    consumer.close()


async def aio():
    from aiokafka import AIOKafkaConsumer

    async with AIOKafkaConsumer(TOPIC, **aiokafka_settings(), **TUNING, fetch_max_wait_ms=500) as consumer:
        async for record in consumer:
            if show(record.key):
                break


{"kafka-python": kafka_python, "confluent-kafka": confluent, "aiokafka": lambda: asyncio.run(aio())}[CLIENT]()

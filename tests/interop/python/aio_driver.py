"""The transaction driver for aiokafka."""

import asyncio

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from connection import aiokafka_settings
from driver import NAME, TIMEOUT_MS, serve

CONNECTION = aiokafka_settings()
READING = {"isolation_level": "read_committed", "auto_offset_reset": "earliest", "enable_auto_commit": False}


async def main():
    loop = asyncio.get_running_loop()
    producer = AIOKafkaProducer(**CONNECTION, transactional_id=NAME, transaction_timeout_ms=TIMEOUT_MS)
    consumer = AIOKafkaConsumer(NAME, **CONNECTION, **READING, group_id=NAME)

    def blocking(function):
        return lambda *arguments: asyncio.run_coroutine_threadsafe(function(*arguments), loop).result()

    async def poll():
        return [record.value for records in (await consumer.getmany(timeout_ms=200)).values() for record in records]

    commands = {
        "init": producer.start,
        "begin": producer.begin_transaction,
        "commit": producer.commit_transaction,
        "abort": producer.abort_transaction,
        "send": lambda topic, partition, value: producer.send_and_wait(topic, value.encode(), partition=int(partition)),
        "subscribe": consumer.start,
        "poll": poll,
        "offset": lambda offset: producer.send_offsets_to_transaction({TopicPartition(NAME, 0): int(offset)}, NAME),
    }
    await asyncio.to_thread(serve, **{name: blocking(function) for name, function in commands.items()})


asyncio.run(main())

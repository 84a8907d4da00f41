"""The transaction driver for confluent-kafka."""

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from connection import librdkafka_settings
from driver import NAME, TIMEOUT_MS, serve

CONNECTION = librdkafka_settings()
READING = {"isolation.level": "read_committed", "auto.offset.reset": "earliest", "enable.auto.commit": False}
producer = Producer({**CONNECTION, "transactional.id": NAME, "transaction.timeout.ms": TIMEOUT_MS})
consumer = Consumer({**CONNECTION, **READING, "group.id": NAME})


def checked(error, message):
    if error:
        raise KafkaException(error)
    return message


def send(topic, partition, value):
    producer.produce(topic, value, partition=int(partition), on_delivery=checked)
    producer.flush()


def add_offset(offset):
    producer.send_offsets_to_transaction([TopicPartition(NAME, 0, int(offset))], consumer.consumer_group_metadata())


serve(
    init=producer.init_transactions,
    begin=producer.begin_transaction,
    commit=producer.commit_transaction,
    abort=producer.abort_transaction,
    send=send,
    subscribe=lambda: consumer.subscribe([NAME]),
    poll=lambda: [checked(message.error(), message).value() for message in consumer.consume(100, 0.2)],
    offset=add_offset,
)

"""The transaction driver for kafka-python."""

from connection import kafka_python_settings
from driver import NAME, TIMEOUT_MS, serve
from kafka import KafkaConsumer, KafkaProducer, OffsetAndMetadata, TopicPartition
from kafka.errors import KafkaConnectionError

CONNECTION = kafka_python_settings()
READING = {"isolation_level": "read_committed", "auto_offset_reset": "earliest", "enable_auto_commit": False}
producer = KafkaProducer(**CONNECTION, transactional_id=NAME, transaction_timeout_ms=TIMEOUT_MS)
consumer = KafkaConsumer(**CONNECTION, **READING, group_id=NAME)
await_ready = producer._sender._client.await_ready


def is_ready(*arguments, **options):
    """Works around a defect of kafka-python 3.0: if the connection to the coordinator raises an
    error, the sender drops the request, and the commit never returns."""
    try:
        return await_ready(*arguments, **options)
    except KafkaConnectionError:
        return False


def add_offset(offset):
    offsets = {TopicPartition(NAME, 0): OffsetAndMetadata(int(offset), "", -1)}
    producer.send_offsets_to_transaction(offsets, consumer.group_metadata())


producer._sender._client.await_ready = is_ready
serve(
    init=producer.init_transactions,
    begin=producer.begin_transaction,
    commit=producer.commit_transaction,
    abort=producer.abort_transaction,
    send=lambda topic, partition, value: producer.send(topic, value.encode(), partition=int(partition)).get(),
    subscribe=lambda: consumer.subscribe([NAME]),
    poll=lambda: [record.value for records in consumer.poll(200).values() for record in records],
    offset=add_offset,
)

"""Fills the topics of backlogs.py, and prints the keys that remain readable in each as JSON."""

import json
import time

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic
from connection import librdkafka_settings
from features import require
from groups import quipu

CONNECTION = librdkafka_settings()
SEGMENT_BYTES = 256 << 10
COMPACTED = ["compacted", "both"]
admin = AdminClient(CONNECTION)


def fill(topic, is_transactional):
    """Returns the committed keys. Compaction leaves whole, thinned and empty batches of them."""
    settings = {"segment.bytes": str(SEGMENT_BYTES), "min.cleanable.dirty.ratio": "0"}
    admin.create_topics([NewTopic(topic, 1, 1, config=settings)])[topic].result(30)
    committed = []
    for number in range(3):
        identity = {"transactional.id": f"{topic}-{number}"} if is_transactional else {"enable.idempotence": True}
        producer = Producer({**CONNECTION, **identity, "compression.type": "gzip" if number == 1 else "none"})
        producer.list_topics(topic, 30)
        if is_transactional:
            producer.init_transactions(60)
        # The last batches of a producer have only keys that the next one replaces.
        for batch, lasting in enumerate([100, 50, 100, 0, 100, 1, 0, 0, 0, 0]):
            aborts = is_transactional and batch in (2, 3, 8)
            keys = [f"key-{number}-{batch}-{it}" if it < lasting else f"hot-{it}" for it in range(100)]
            if is_transactional:
                producer.begin_transaction()
            for key in keys:
                producer.produce(topic, b"x" * 1000, f"aborted-{key}" if aborts else key)
            require(producer.flush(60) == 0, "some records were not delivered in time")
            if is_transactional:
                (producer.abort_transaction if aborts else producer.commit_transaction)(60)
            committed += [] if aborts else keys
    # This record closes the last segment with other keys.
    producer = Producer(CONNECTION)
    producer.produce(topic, b"x" * (SEGMENT_BYTES - 100), "end")
    require(producer.flush(60) == 0, "the last record was not delivered in time")
    return [*committed, "end"]


wanted = {topic: fill(topic, topic != "compacted") for topic in [*COMPACTED, "transactional"]}
for topic in COMPACTED:
    policy = ConfigEntry("cleanup.policy", "compact", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", topic, incremental_configs=[policy])
    admin.incremental_alter_configs([resource])[resource].result(30)
    wanted[topic] = list(dict.fromkeys(reversed(wanted[topic])))[::-1]
for topic in COMPACTED:
    # The caller limits the time.
    while quipu("consume", topic).count("\n") > len(wanted[topic]):
        time.sleep(1)
print(json.dumps(wanted))

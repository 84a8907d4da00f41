"""Names the loads, and what each one promises about its records."""

import collections

# Each record has one position. The positions follow the order of the writes, and so do the reads.
LOG = "log"
# The same, but a reader can get its pending entries after newer ones.
STREAM = "stream"
# Each record arrives at least once.
QUEUE = "queue"
# A subscription gets each record between its first and its last one, once and in order.
CHANNEL = "channel"
# The load has no records. It repeats a round that checks its own replies.
ROUNDS = "rounds"

# `roles` are functions of the module. Each one runs in a thread.
Load = collections.namedtuple("Load", "promise module roles")

LOADS = {
    "kafka": Load(LOG, "load_kafka", ["produce", "consume"]),
    "transactions": Load(LOG, "load_kafka", ["transact", "consume"]),
    "mirror": Load(LOG, "load_kafka", ["produce_at_source", "consume"]),
    "grpc": Load(LOG, "load_grpc", ["produce", "consume"]),
    "http": Load(LOG, "load_http", ["produce", "consume"]),
    "evicted": Load(LOG, "load_http", ["produce", "consume_late"]),
    "amqp": Load(QUEUE, "load_amqp", ["publish", "consume"]),
    "sqs": Load(QUEUE, "load_sqs", ["send", "receive"]),
    "stream": Load(STREAM, "load_redis", ["add_entries", "read_entries"]),
    "list": Load(LOG, "load_redis", ["push", "pop"]),
    "pubsub": Load(CHANNEL, "load_redis", ["publish", "subscribe"]),
    "expiry": Load(ROUNDS, "load_redis", ["expire_keys"]),
    "schemas": Load(QUEUE, "load_schemas", ["register"]),
    "churn-connections": Load(ROUNDS, "load_connections", ["churn"]),
    "churn-kafka": Load(ROUNDS, "load_kafka", ["churn"]),
    "churn-grpc": Load(ROUNDS, "load_grpc", ["churn"]),
    "churn-amqp": Load(ROUNDS, "load_amqp", ["churn"]),
    "churn-sqs": Load(ROUNDS, "load_sqs", ["churn"]),
    "churn-redis": Load(ROUNDS, "load_redis", ["churn"]),
}

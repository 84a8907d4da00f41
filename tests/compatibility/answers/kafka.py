"""Kafka's protocol. A request is `NAME VERSIONS FIELDS`, with kafka-python's names in YAML.

VERSIONS is a number or a range such as `0-5`, which sends the request in each version. `records`
is a batch: `values`, and optionally `key`, `producer` (id, epoch, sequence), `transactional`,
`codec` and `corrupt`.
"""

import uuid

import yaml
from kafka.protocol import admin, consumer, metadata, producer, sasl
from kafka.record import MemoryRecords
from kafka.record.default_records import DefaultRecordBatchBuilder

from answers.front import Front
from kafka_requests import TIMESTAMP, exchange

MODULES = (admin, consumer, metadata, producer, sasl)


def message_class(name):
    return next(getattr(it, name) for it in MODULES if hasattr(it, name))


def encode_batch(
    values, key=None, producer=(-1, -1, -1), transactional=False, codec=0, corrupt=False
):
    builder = DefaultRecordBatchBuilder(2, codec, transactional, *producer, batch_size=1 << 24)
    for offset, value in enumerate(values):
        value = None if value is None else value.encode()
        builder.append(offset, TIMESTAMP + offset, key and key.encode(), value, [("h", b"1")])
    batch = builder.build()
    batch[-1] ^= corrupt
    return bytes(batch)


def decode_batches(data):
    batches = []
    records = MemoryRecords(bytes(data))
    while batch := records.next_batch():
        head = {"base_offset": batch.base_offset, "attributes": batch.attributes}
        content = [
            [it.offset, it.timestamp, repr(it.key), repr(it.value), repr(it.headers)]
            for it in batch
        ]
        batches.append(head | {"leader_epoch": batch.leader_epoch, "records": content})
    return batches


def build(kind, values):
    def convert(name, value):
        field = kind.fields[name]
        if value is None:
            return None
        if field.is_struct_array():
            return [build(field.data_class, it) for it in value]
        if name == "records":
            return encode_batch(**value)
        if name == "topic_id":
            return uuid.UUID(str(value))
        return value.encode() if name in ("metadata", "assignment", "auth_bytes") else value

    return kind(**{name: convert(name, value) for name, value in values.items()})


def plain(value, name=None):
    if isinstance(value, dict):
        return {key: plain(it, key) for key, it in value.items()}
    if isinstance(value, list | set):
        return [plain(it) for it in (sorted(value) if isinstance(value, set) else value)]
    if isinstance(value, bytes | bytearray | memoryview):
        return decode_batches(value) if name == "records" else repr(bytes(value))
    return str(value) if isinstance(value, uuid.UUID) else value


def has_error(value):
    if isinstance(value, dict):
        return any(it if key.endswith("error_code") else has_error(it) for key, it in value.items())
    return isinstance(value, list) and any(map(has_error, value))


class Kafka(Front):
    requests = "kafka"
    # The default depends on the machine's limit of open files.
    options = ("--max-connections", "100")
    random_fields = frozenset({"cluster_id", "member_id", "leader", "usable_bytes"})

    def ask(self, request):
        name, versions, text = [*request.split(" ", 2), "{}"][:3]
        first, _, last = versions.partition("-")
        versions = range(int(first), int(last or first) + 1)
        answers = {f"v{it}": self.send(name, it, yaml.safe_load(text)) for it in versions}
        return answers if last else answers[f"v{first}"], has_error(answers)

    def send(self, name, version, values):
        request = build(message_class(f"{name}Request"), values)
        request.API_VERSION = version
        request.with_header(1, "compatibility")
        data = exchange(self.node.kafka, bytes(request.encode(header=True, framed=True)))
        response = message_class(f"{name}Response").decode(data, version=version, header=True)
        return plain(response.to_dict(json=False))

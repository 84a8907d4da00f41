"""The Rust client and Confluent's reader for Python read old records alike after random changes."""

import collections
import copy
import itertools
import json
import os
import random
import subprocess

from confluent_kafka import Producer
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from pairs import SEEDS

# Each number is exact as a float, because Python does not round a promoted one.
VALUES = {
    "null": [None], "boolean": [True, False], "int": [0, -7, 2**20], "long": [3, 2**40],
    "float": [1.5, -2.0], "double": [0.1, 1e100], "string": ["", "é"], "bytes": [b"", b"abc"],
}  # fmt: skip
PROMOTIONS = {"int": ["long", "float", "double"], "long": ["float", "double"], "float": ["double"], "string": ["bytes"], "bytes": ["string"]}
DEFAULTS = [
    ("long", 9), ("double", 2.5), ("string", "x"), (["null", "long"], None), (["string", "null"], "y"),
    ({"type": "array", "items": "int"}, [1, 2]), ({"type": "map", "values": "string"}, {"k": "v"}),
]  # fmt: skip


class Schemas(random.Random):
    def __init__(self, seed):
        super().__init__(seed)
        self.numbers, self.changes = itertools.count(), collections.Counter()

    def name(self, prefix):
        return f"{prefix}{next(self.numbers)}"

    def record(self, depth):
        fields = [{"name": self.name("f"), "type": self.any(depth - 1)} for _ in range(self.randint(1, 4))]
        return {"type": "record", "name": self.name("R"), "fields": fields}

    def event(self):
        """All events have the same fields, so only its name tells one from another."""
        return {"type": "record", "name": self.name("Event"), "fields": [{"name": "cents", "type": "long"}]}

    def any(self, depth):
        match self.choice(["primitive", "primitive", "enum", "fixed"] + ["record", "array", "map", "union", "events"] * (depth > 0)):
            case "primitive":
                return self.choice(list(VALUES))
            case "enum":
                return {"type": "enum", "name": self.name("E"), "symbols": [self.name("S") for _ in range(3)]}
            case "fixed":
                return {"type": "fixed", "name": self.name("F"), "size": 2}
            case "record":
                return self.record(depth)
            case "array":
                return {"type": "array", "items": self.any(depth - 1)}
            case "map":
                return {"type": "map", "values": self.any(depth - 1)}
            case "union":
                branches = ["null", "boolean", self.choice(["int", "long", "double"]), "string", self.record(depth)]
                return self.sample(branches, self.randint(2, 4))
        return [self.event() for _ in range(self.randint(1, 3))]

    def value(self, schema):
        match schema:
            case str():
                return self.choice(VALUES[schema])
            case list():
                branch = self.choice(schema)
                return (branch["name"], self.value(branch)) if isinstance(branch, dict) else self.value(branch)
            case {"type": "enum"}:
                return self.choice(schema["symbols"])
            case {"type": "fixed"}:
                return self.randbytes(2)
            case {"type": "array"}:
                return [self.value(schema["items"]) for _ in range(self.randint(0, 2))]
            case {"type": "map"}:
                return {self.name("k"): self.value(schema["values"]) for _ in range(self.randint(0, 2))}
        return {field["name"]: self.value(field["type"]) for field in schema["fields"]}

    def does(self, change):
        if chosen := self.random() < 0.25:
            self.changes[change] += 1
        return chosen

    def changed(self, schema, in_union=False):
        schema = copy.copy(schema)
        match schema:
            case str() if schema in PROMOTIONS and self.does("promotion"):
                schema = self.choice(PROMOTIONS[schema])
            case list():
                schema = [self.changed(branch, in_union=True) for branch in schema]
                if self.does("new branch"):
                    schema.insert(self.randint(0, len(schema)), self.event())
                if self.does("order of branches"):
                    self.shuffle(schema)
                return schema
            case {"type": "enum"}:
                schema["symbols"] = self.sample([*schema["symbols"], self.name("S")], 4)
                if self.does("removed symbol"):
                    schema |= {"symbols": schema["symbols"][1:], "default": schema["symbols"][-1]}
            case {"type": "array"}:
                schema["items"] = self.changed(schema["items"])
            case {"type": "map"}:
                schema["values"] = self.changed(schema["values"])
            case {"type": "record"}:
                schema["fields"] = self.changed_fields(schema)
        if isinstance(schema, dict) and "name" in schema and self.does("renamed type"):
            schema |= {"name": self.name("N"), "aliases": [schema["name"]]}
        if not in_union and schema != "null" and self.does("optional"):
            return self.sample(["null", schema], 2)
        return schema

    def changed_fields(self, record):
        # This default shows in the value which branch the reader has chosen.
        fields = [{"name": "branch", "type": "string", "default": record["name"]}]
        for field in record["fields"]:
            if not self.does("removed field"):
                fields.append(field | {"type": self.changed(field["type"])})
                if self.does("renamed field"):
                    fields[-1] |= {"name": self.name("f"), "aliases": [field["name"]]}
        if self.does("new field"):
            kind, default = self.choice(DEFAULTS)
            fields.append({"name": self.name("f"), "type": kind, "default": default})
        return self.sample(fields, len(fields))


def as_json(value):
    return json.loads(json.dumps(value, default=lambda it: {"bytes": list(it)}))


def test_old_records_keep_their_meaning(node, registry):
    node.create_topic("changes", is_validated=False)
    client, producer = SchemaRegistryClient({"url": node.urls[0]}), Producer({"bootstrap.servers": node.bootstrap})
    cases, changes = [], collections.Counter()
    for seed in SEEDS:
        schemas, context = Schemas(seed), SerializationContext(f"changes-{seed}", MessageField.VALUE)
        old = schemas.record(3)
        # Confluent's reader refuses a value without bytes.
        old["fields"].append({"name": "last", "type": "int"})
        new = schemas.changed(old, in_union=True)
        write = AvroSerializer(client, json.dumps(old))
        values = [write(schemas.value(old), context) for _ in range(5)]
        # This fails unless the registry accepts the change.
        registry.register(f"changes-{seed}-value", new)
        read = AvroDeserializer(client, json.dumps(new))
        for value in values:
            cases.append((f"SEED={seed}\n{json.dumps(old)}\n{json.dumps(new)}", as_json(read(value, context))))
            producer.produce("changes", value, headers={"reader": json.dumps(new)})
        changes += schemas.changes
    assert producer.flush(60) == 0
    printed = subprocess.check_output([os.environ["QUIPU_AVRO_READER"], node.grpc, "changes"], text=True)
    for (case, expected), line in zip(cases, printed.splitlines(), strict=True):
        assert json.loads(line) == {"value": expected}, case
    print(f"{SEEDS}: {len(cases)} records, {dict(changes)}")
    assert len(changes) == 9

"""Moves Karapace, and a record that needs one of its schemas."""

import contextlib
import json
import urllib.request

from confluent_kafka import Producer

from nodes import eventually
from terminal import TIMEOUT, expect


def schema(name):
    return json.dumps({"type": "record", "name": name, "fields": [{"name": "cents", "type": "long"}]})


class Registry:
    def __init__(self, terminal):
        self.terminal, self.address = terminal, terminal.addresses["localhost:8081"]
        self.id = None

    def call(self, path, body=None):
        """Returns None until the registry is ready."""
        headers = {"Content-Type": "application/vnd.schemaregistry.v1+json"}
        request = urllib.request.Request(f"http://{self.address}{path}", body and json.dumps(body).encode(), headers)
        with contextlib.suppress(OSError), urllib.request.urlopen(request, timeout=10) as response:
            return json.load(response)

    def register(self, name):
        def attempt():
            return self.call(f"/subjects/{name}-value/versions", {"schema": schema(name)})

        return eventually(attempt, f"the registry did not store {name}", TIMEOUT, 0.5)["id"]

    def running(self, bootstrap):
        command = self.terminal.block("KARAPACE_").replace(self.terminal.addresses["quipu-1:9092"], bootstrap)
        port = self.address.split(":")[1]
        return self.terminal.running(command, "karapace", KARAPACE_PORT=port, KARAPACE_ADVERTISED_HOSTNAME="127.0.0.1")

    def fill(self, kafka):
        with self.running(kafka):
            self.register("refunds")
            self.id = self.register("payments")
        producer = Producer({"bootstrap.servers": kafka})
        # Avro writes 21 as the byte 42.
        producer.produce("payments", b"\0" + self.id.to_bytes(4, "big") + bytes([42]))
        assert producer.flush(TIMEOUT) == 0

    def check(self, quipu):
        self.terminal.run(self.terminal.block("topic create _schemas"))
        with self.running(quipu):
            added = self.register("invoices")
            expect("the registry gives a new schema the next id", added == self.id + 1)
            decoded = self.terminal.run(self.terminal.block("--registry"))
            expect("a copied record is decoded with its copied schema", '{"cents":21}' in decoded)
        with self.running(quipu):
            found = eventually(lambda: self.call(f"/schemas/ids/{added}"), "the registry did not start", TIMEOUT, 0.5)
            expect("the registry has the new schema after a restart", "invoices" in found["schema"])

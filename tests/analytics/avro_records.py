"""Decodes records that Confluent's Avro serializer wrote with two versions of a schema."""

import datetime
import decimal
import http.server
import json
import threading
import uuid

import pyarrow.dataset as ds
from checks import check, require
from confluent_kafka import Producer
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from workspace import TIMEOUT, Workspace

FIRST_FIELDS = {
    "id": "long",
    "amount": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
    "paid_at": {"type": "long", "logicalType": "timestamp-millis"},
    "due": {"type": "int", "logicalType": "date"},
    "reference": {"type": "string", "logicalType": "uuid"},
    "method": {"type": "enum", "name": "Method", "symbols": ["CARD", "CASH"]},
    "payer": {"type": "record", "name": "Payer", "fields": [{"name": "city", "type": "string"}]},
    "tags": {"type": "array", "items": "string"},
}
SECOND_FIELDS = FIRST_FIELDS | {"note": ["null", "string"]}
FIRST = {
    "id": 1,
    "amount": decimal.Decimal("-1234.56"),
    "paid_at": datetime.datetime(2026, 1, 2, 3, 4, 5, 678_000, datetime.timezone.utc),
    "due": datetime.date(2026, 2, 1),
    "reference": str(uuid.UUID(int=7)),
    "method": "CASH",
    "payer": {"city": "Cusco"},
    "tags": ["wool", "añil"],
}
SECOND = FIRST | {"id": 2, "amount": decimal.Decimal("0.05"), "tags": [], "note": "late"}


class Registry(http.server.BaseHTTPRequestHandler):
    """Registers schemas and returns them by id, as Confluent's registry does."""

    schemas = []

    def do_POST(self):
        self.schemas.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["schema"])
        self.answer({"id": len(self.schemas)})

    def do_GET(self):
        known = {f"/schemas/ids/{number}": schema for number, schema in enumerate(self.schemas, 1)}
        if schema := known.get(self.path.partition("?")[0]):
            self.answer({"schema": schema})
        else:
            self.answer({"error_code": 40403, "message": "Schema not found"}, 404)

    def answer(self, content, status=200):
        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def serialize(url, fields, payment):
    schema = {"type": "record", "name": "Payment", "fields": [{"name": name, "type": kind} for name, kind in fields.items()]}
    serializer = AvroSerializer(SchemaRegistryClient({"url": url}), json.dumps(schema))
    return serializer(payment, SerializationContext("payments", MessageField.VALUE))


def produce(workspace, values):
    workspace.cluster.new_topic("payments", 1)
    producer = Producer({"bootstrap.servers": workspace.cluster.bootstrap, "enable.idempotence": True})
    for value in values:
        producer.produce("payments", value)
    require(producer.flush(TIMEOUT) == 0, "the records were not acknowledged")


def require_payments(table, corrupt):
    first, broken, second = table.select([*SECOND_FIELDS, "_rest", "_value", "_error"]).to_pylist()
    decoded = {"_rest": None, "_value": None, "_error": None}
    require(first == FIRST | {"note": None} | decoded, first)
    require(second == SECOND | decoded, second)
    require(broken["_value"] == corrupt and broken["_error"] and broken["id"] is None, broken)


def run(binary):
    text = "two versions of an Avro schema become typed columns, and a corrupt record keeps its bytes"
    with check(text), Workspace(binary) as workspace, http.server.ThreadingHTTPServer(("127.0.0.1", 0), Registry) as registry:
        threading.Thread(target=registry.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{registry.server_port}"
        first, second = serialize(url, FIRST_FIELDS, FIRST), serialize(url, SECOND_FIELDS, SECOND)
        corrupt = first[:-8]
        produce(workspace, [first, corrupt, second])
        require_payments(workspace.consume("payments", "--registry", url), corrupt)
        workspace.run("quipu", "export", "payments", "--out", "lake", "--registry", url)
        require_payments(ds.dataset(workspace.directory / "lake/payments").to_table(), corrupt)
        registry.shutdown()

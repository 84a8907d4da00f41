"""Decodes records that Confluent's Protobuf serializer wrote, with a reference to another file."""

import datetime
import http.server
import json
import threading
import urllib.parse

import avro_records
import pyarrow.dataset as ds
from checks import check, require
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format, timestamp_pb2
from google.type import money_pb2
from workspace import Workspace

PAYER = """name: "payer.proto" package: "shop" syntax: "proto3"
    message_type { name: "Payer" field { name: "city" number: 1 type: TYPE_STRING } }"""
EVENTS = """name: "events.proto" package: "shop" syntax: "proto3"
    dependency: ["payer.proto", "google/protobuf/timestamp.proto", "google/type/money.proto"]
    message_type { name: "Refund" }
    message_type { name: "Events" nested_type { name: "Payment"
        field { name: "id" number: 1 type: TYPE_INT64 }
        field { name: "payer" number: 2 type_name: "Payer" }
        field { name: "paid_at" number: 3 type_name: "google.protobuf.Timestamp" }
        field { name: "amount" number: 4 type_name: "google.type.Money" } } }"""
PAYMENT = {
    "id": 2**60 + 1,
    "payer": {"city": "Cusco"},
    "paid_at": datetime.datetime(2026, 1, 2, 3, 4, 5, 678_000, datetime.timezone.utc),
    "amount": {"currency_code": "PEN", "units": 12, "nanos": 0},
}


class Registry(avro_records.Registry):
    """Keeps one version of each subject. The serializer sends its schemas compiled."""

    subjects = {}

    def do_POST(self):
        entry = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        subject = urllib.parse.unquote(self.path.partition("?")[0].split("/")[2])
        self.answer(self.subjects.setdefault(subject, entry | {"id": len(self.subjects) + 1, "subject": subject, "version": 1}))

    def do_GET(self):
        path = urllib.parse.unquote(self.path.partition("?")[0])
        for entry in self.subjects.values():
            if path in (f"/schemas/ids/{entry['id']}", f"/subjects/{entry['subject']}/versions/1"):
                return self.answer(entry if "format=serialized" in self.path else entry | {"schema": "// source"})
        self.answer({"error_code": 40403, "message": "Schema not found"}, 404)


def run(binary):
    text = "a nested Protobuf message with imports becomes typed columns, with a registry and with a file"
    with check(text), Workspace(binary) as workspace, http.server.ThreadingHTTPServer(("127.0.0.1", 0), Registry) as registry:
        threading.Thread(target=registry.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{registry.server_port}"
        files = [descriptor_pb2.FileDescriptorProto.FromString(it.DESCRIPTOR.serialized_pb) for it in (timestamp_pb2, money_pb2)]
        files += [text_format.Parse(it, descriptor_pb2.FileDescriptorProto()) for it in (PAYER, EVENTS)]
        pool = descriptor_pool.DescriptorPool()
        for file in files:
            pool.Add(file)
        payment = message_factory.GetMessageClass(pool.FindMessageTypeByName("shop.Events.Payment"))
        serializer = ProtobufSerializer(payment, SchemaRegistryClient({"url": url}), {"subject.name.strategy.type": "TOPIC"})
        avro_records.produce(workspace, [serializer(payment(**PAYMENT), SerializationContext("payments", MessageField.VALUE))])
        (workspace.directory / "shop.binpb").write_bytes(descriptor_pb2.FileDescriptorSet(file=files).SerializeToString())
        workspace.run("quipu", "export", "payments", "--out", "lake", "--protobuf-schema", "shop.binpb", "--protobuf-message", "Payment")
        for table in workspace.consume("payments", "--registry", url), ds.dataset(workspace.directory / "lake/payments").to_table():
            rows = table.select([*PAYMENT, "_rest", "_error"]).to_pylist()
            require(rows == [PAYMENT | {"_rest": None, "_error": None}], rows)
        registry.shutdown()

"""gRPC. A request is `SERVICE/METHOD MESSAGE`, or has a list of messages for a stream.

Messages are YAML, in which `b64(TEXT)` stands for bytes. Both nodes are called with the definitions
of the release, as by a program that was compiled then.
"""

import base64
import itertools
import re
import threading

import grpc
import yaml
from google.protobuf import descriptor_pool, json_format, message_factory
from google.rpc import error_details_pb2, status_pb2
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)

from answers.front import Front
from answers.kafka import decode_batches
from node import PATIENCE


def connect(node):
    return grpc.insecure_channel(node.grpc, [("grpc.enable_http_proxy", 0)])


def fields(message):
    values = json_format.MessageToDict(
        message, always_print_fields_with_no_presence=True, preserving_proto_field_name=True
    )
    return values | ({"batches": decode_batches(message.batches)} if "batches" in values else {})


class Grpc(Front):
    requests = "grpc"
    random_fields = frozenset({"consumer", "producer", "stamp"})

    def start(self):
        super().start()
        self.channel = connect(self.node)
        definitions = ProtoReflectionDescriptorDatabase(connect(self.release.node))
        self.pool = descriptor_pool.DescriptorPool(definitions)

    def ask(self, request):
        name, _, text = request.partition(" ")
        text = re.sub(
            r"b64\((.*?)\)", lambda it: f'"{base64.b64encode(it[1].encode()).decode()}"', text
        )
        messages = yaml.safe_load(text) or {}
        messages = messages if isinstance(messages, list) else [messages]
        try:
            return self.call(name, messages), False
        except grpc.RpcError as error:
            return self.describe(error), True

    def call(self, name, messages):
        """Returns as many responses as there are messages, because some streams never end."""
        service, method = name.split("/")
        method = self.pool.FindServiceByName(f"quipu.v1.{service}").methods_by_name[method]
        request, response = map(
            message_factory.GetMessageClass, (method.input_type, method.output_type)
        )
        is_answered = threading.Event()

        def send():
            yield from (json_format.ParseDict(it, request()) for it in messages)
            if method.client_streaming:
                is_answered.wait()

        stub = self.channel.stream_stream(
            f"/quipu.v1.{name}", request.SerializeToString, response.FromString
        )
        stream = stub(send(), timeout=PATIENCE)
        try:
            responses = [*map(fields, itertools.islice(stream, len(messages)))]
        finally:
            is_answered.set()
            stream.cancel()
        return responses if method.server_streaming else responses[0]

    def describe(self, error):
        answer = {"code": error.code().name, "message": error.details(), "details": []}
        if status := dict(error.trailing_metadata()).get("grpc-status-details-bin"):
            for detail in status_pb2.Status.FromString(status).details:
                kind = error_details_pb2.ErrorInfo
                if not detail.Is(kind.DESCRIPTOR):
                    definition = self.pool.FindMessageTypeByName(detail.TypeName())
                    kind = message_factory.GetMessageClass(definition)
                answer["details"].append(fields(kind.FromString(detail.value)))
        return answer

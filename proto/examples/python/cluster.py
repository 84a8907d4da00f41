"""Calls the service quipu.v1.Records on any node. docs/grpc.md shows how to generate its code."""

import sys
import time
from typing import Any

import grpc
from quipu.v1 import records_pb2_grpc

RETRYABLE = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,  # The node has noticed the deadline before the client.
    grpc.StatusCode.RESOURCE_EXHAUSTED,
}
# A response has at least one record, and a topic can allow 32 MiB for it.
OPTIONS = [("grpc.max_receive_message_length", 64 << 20)]
ATTEMPT_SECONDS = 15
PATIENCE_SECONDS = 300


class Cluster:
    def __init__(self, addresses: str) -> None:
        channels = (grpc.insecure_channel(address, OPTIONS) for address in addresses.split(","))
        self.nodes = [records_pb2_grpc.RecordsStub(channel) for channel in channels]

    def call(self, method: str, request: Any) -> Any:
        """Sends the same request to one node after another, until one of them completes it."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            try:
                return getattr(self.nodes[0], method)(request, timeout=ATTEMPT_SECONDS)
            except grpc.RpcError as error:
                if error.code() not in RETRYABLE or time.monotonic() > deadline:
                    raise
                print(f"repeating {method}: {error.details()}", file=sys.stderr)
                self.nodes.append(self.nodes.pop(0))
                time.sleep(0.2)

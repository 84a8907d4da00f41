"""Opens connections to all ports, and drops them in the middle of a request."""

import random
import socket
import struct

from web import TIMEOUT, Web

HALF_A_REQUEST = b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 100\r\n\r\n{"
BEGINNINGS = {
    "kafka": struct.pack(">ihh", 100, 18, 0),
    "grpc": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    "amqp": b"AMQP\x00\x00\x09\x01",
    "redis": b"*3\r\n$5\r\nBLPOP\r\n$7\r\nnothing\r\n$1\r\n0\r\n",
    "http": HALF_A_REQUEST,
    "sqs": HALF_A_REQUEST,
    "schema": HALF_A_REQUEST,
}
PAGES = [
    "/metrics",
    "/api/v1/cluster",
    "/api/v1/topics",
    "/api/v1/groups",
    "/api/v1/queues",
    "/api/v1/clients",
]


def churn(worker):
    for _ in worker.ticks(3):
        for protocol, beginning in BEGINNINGS.items():
            with socket.create_connection(
                ("127.0.0.1", worker.port(protocol)), TIMEOUT
            ) as connection:
                connection.sendall(beginning)
                if random.random() < 0.5:
                    # Without lingering, the close is a reset.
                    connection.setsockopt(
                        socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
                    )
        with Web(worker.port("http")) as web:
            page = random.choice(PAGES)
            worker.expect(web.text("GET", page), f"{page} is empty")
        worker.note("round")

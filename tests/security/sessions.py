"""Checks that producers re-authenticate, and that they lose nothing meanwhile.

A node serves no request after the end of a session. A client could also hide a failure by opening a
new connection. A relay therefore looks for a connection that is served for longer than a session.
"""

import concurrent.futures
import contextlib
import select
import socket
import socketserver
import threading
import time

from checks import JAVA, TIMEOUT, check, client, require
from kills import ClientProcess
from nodes import eventually
from secure import SESSION_SECONDS, RenewingCluster

SAMPLE = [
    (JAVA, "OAUTHBEARER"),
    ("kafka-python", "SCRAM-SHA-256"),
    ("confluent-kafka", "SCRAM-SHA-512"),
    ("franz-go", "PLAIN"),
    # A certificate has no session, so its connection must simply stay open.
    ("confluent-kafka", "SSL"),
]
# This is more than the responses of all handshakes of a connection.
MANY_RESPONSES = 30


class Connection(socketserver.BaseRequestHandler):
    def handle(self):
        times = []
        with contextlib.suppress(OSError), socket.create_connection(self.server.target) as node:
            peers = {node: self.request, self.request: node}
            while True:
                for source in select.select(peers, [], [])[0]:
                    if not (data := source.recv(65536)):
                        return
                    peers[source].sendall(data)
                    if source is node:
                        times.append(time.monotonic())
                if len(times) > MANY_RESPONSES and times[-MANY_RESPONSES] - times[MANY_RESPONSES] > SESSION_SECONDS:
                    self.server.session_outlasted.set()


class Relay(socketserver.ThreadingTCPServer):
    """Forwards connections to a node."""

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Connection)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.session_outlasted = threading.Event()

    def forward_to(self, address):
        self.target = tuple(address.split(":"))
        threading.Thread(target=self.serve_forever, daemon=True).start()


def produce_and_consume(binary, command, mechanism):
    with contextlib.ExitStack() as stack:
        relay = Relay()
        cluster = RenewingCluster(binary, ["--kafka-advertise", relay.address])
        stack.callback(cluster.close)
        relay.forward_to(cluster.bootstrap)
        cluster.new_topic("orders", 1)
        environment = cluster.login(mechanism).environment() | {"BOOTSTRAP": relay.address}

        producer = ClientProcess(command, environment, "produce", "orders")
        stack.callback(producer.kill)
        producer.wait_for_reports(1, "the producer did not start")
        # On a loaded machine, a client can miss the end of a session and needs another one.
        require(relay.session_outlasted.wait(5 * SESSION_SECONDS), "no connection has outlasted its session")
        producer.stop()
        stored = [int(value) for _, _, value in cluster.records("orders")]
        require(stored == list(range(len(stored))), "records are missing, repeated or out of order")
        require({int(value) for (value,) in list(producer.reported)} <= set(stored), "acknowledged records are lost")

        consumer = ClientProcess(command, environment, "consume", "billing", "orders")
        stack.callback(consumer.kill)
        eventually(lambda: len(set(consumer.reported)) == len(stored), "not every record was read", TIMEOUT)


def run(binary):
    def try_client(name, command, mechanism):
        with check(f"{name}, {mechanism}: one connection produces beyond --max-session and new certificates"):
            produce_and_consume(binary, command, mechanism)

    with concurrent.futures.ThreadPoolExecutor(len(SAMPLE)) as pool:
        for name, mechanism in SAMPLE:
            pool.submit(try_client, name, client(name), mechanism)

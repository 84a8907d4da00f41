"""Runs the nodes of the tests: either a single one or a cluster of three voters. Each is a process
with a temporary data directory."""

import atexit
import collections
import itertools
import json
import os
import pathlib
import shutil
import socket
import subprocess
import tempfile
import threading
import time
import urllib.request

START_TIMEOUT = 60
# These ports are below the range for outgoing connections, which could take the port of a node
# while it is down.
PORTS = range(20_000, 32_000)
PORTS_PER_BLOCK = 100


def claimed_ports():
    """Yields the ports of blocks that no other suite has. As in tests/e2e, a UDP socket on the
    first port is the claim. The last ten blocks stay claimed, for nodes that are down."""
    claims = collections.deque()
    for block in itertools.count(os.getpid()):
        first = PORTS[block * PORTS_PER_BLOCK % len(PORTS)]
        claim = socket.socket(type=socket.SOCK_DGRAM)
        try:
            claim.bind(("127.0.0.1", first))
        except OSError:
            claim.close()
            continue
        if len(claims) == 10:
            claims.popleft().close()
        claims.append(claim)
        yield from range(first, first + PORTS_PER_BLOCK)


unused_ports = claimed_ports()
ports_lock = threading.Lock()


def free_port():
    """Returns an unused port that differs from earlier results, which may not be bound yet."""
    for _ in PORTS:
        with ports_lock:
            port = next(unused_ports)
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        return port
    raise AssertionError(f"no port of {PORTS} is free")


def environment(nodes):
    """Returns the environment in which a test program finds the nodes."""
    return {**os.environ, "BOOTSTRAP": nodes.bootstrap, "GRPC": nodes.grpc, "QUIPU": str(nodes.binary)}


def eventually(condition, what, seconds, interval=0.1):
    """Waits until a condition returns a true value, and returns this value."""
    end = time.monotonic() + seconds
    while not (found := condition()):
        if time.monotonic() > end:
            raise AssertionError(what)
        time.sleep(interval)
    return found


class Node:
    """A node that uses the same ports after every start. `tls` is an SSL context that trusts it."""

    def __init__(self, binary, data, *, http=None, arguments=("dev",), kafka=None, grpc=None, tls=None):
        self.binary, self.data, self.arguments = binary, pathlib.Path(data), arguments
        kafka, grpc, self.http = kafka or free_port(), grpc or free_port(), http or free_port()
        self.bootstrap, self.grpc = f"127.0.0.1:{kafka}", f"127.0.0.1:{grpc}"
        self.data.mkdir(parents=True, exist_ok=True)
        self.process, self.tls = None, tls
        self.variables = {}

    def spawn(self):
        listens = ["--kafka-listen", self.bootstrap, "--grpc-listen", self.grpc, "--http-listen", f"127.0.0.1:{self.http}"]
        command = [self.binary, *self.arguments, "--data-dir", self.data / "data", *listens]
        with open(self.data / "log", "a") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env={**os.environ, **self.variables})
        # A cluster that fails to start is never closed.
        atexit.register(self.process.kill)

    def wait(self):
        """Waits until the node is ready."""
        eventually(self.is_ready, f"the node did not start: see {self.data}/log", START_TIMEOUT)

    def is_ready(self):
        if self.process.poll() is not None:
            raise AssertionError("the node ended: " + (self.data / "log").read_text()[-2000:])
        try:
            scheme = "https" if self.tls else "http"
            urllib.request.urlopen(f"{scheme}://127.0.0.1:{self.http}/readyz", timeout=10, context=self.tls)
            return True
        except OSError:
            return False

    def kill(self):
        self.process.kill()
        self.process.wait()

    def close(self):
        self.process.terminate()
        self.process.wait(30)


class Single:
    """A single node."""

    def __init__(self, binary):
        self.binary = binary
        self.directory = tempfile.mkdtemp(prefix="quipu-interop-")
        self.node = Node(binary, self.directory)
        self.bootstrap, self.grpc = self.node.bootstrap, self.node.grpc
        self.node.spawn()
        self.node.wait()

    def close(self):
        self.node.close()
        shutil.rmtree(self.directory)


class Cluster:
    """A cluster of voters. `flags` returns further flags for the node with a number."""

    tls = None
    client_flags = ()

    def __init__(self, binary, flags=lambda number: (), size=3, variables=None):
        self.binary = binary
        self.directory = tempfile.mkdtemp(prefix="quipu-interop-")
        grpc = {number: free_port() for number in range(1, size + 1)}
        voters = ",".join(f"{number}@127.0.0.1:{port}" for number, port in grpc.items())
        self.nodes = {
            number: Node(
                binary,
                f"{self.directory}/{number}",
                grpc=port,
                tls=self.tls,
                arguments=("server", "--node-id", str(number), "--voters", voters, *flags(number)),
            )
            for number, port in grpc.items()
        }
        self.bootstrap = ",".join(node.bootstrap for node in self.nodes.values())
        self.grpc = ",".join(node.grpc for node in self.nodes.values())
        for node in self.nodes.values():
            node.variables = variables or {}
            node.spawn()
        for node in self.nodes.values():
            node.wait()

    def quipu(self, *arguments, lines=""):
        command = [self.binary, *arguments, "--broker", self.grpc, *self.client_flags]
        return subprocess.run(command, input=lines, capture_output=True, text=True, timeout=60)

    def query_json(self, *arguments):
        """Returns the JSON output of a command, or None if the command fails."""
        done = self.quipu(*arguments, "--json")
        return json.loads(done.stdout) if done.returncode == 0 else None

    def new_topic(self, name, partitions):
        made = self.quipu("topic", "create", name, "--partitions", str(partitions), "--replication-factor", str(len(self.nodes)))
        if made.returncode != 0:
            raise AssertionError(made.stderr[-200:])
        eventually(lambda: len(self.leaders(name)) == partitions, "the topic has no leaders", START_TIMEOUT)

    def leaders(self, topic):
        """Returns the leader of each partition that has one."""
        states = (self.query_json("topic", "describe", topic) or {}).get("partition_states", [])
        return {state["partition"]: state["leader"]["id"] for state in states if state["leader"]}

    def preferred_leader(self, topic):
        """Returns the preferred leader of a topic's first partition, or None if it is unknown."""
        found = self.query_json("topic", "describe", topic)
        return found and found["partition_states"][0]["replicas"][0]

    def committed(self, group):
        """Returns the sum of a group's committed offsets, and its coordinator."""
        found = self.query_json("group", "describe", group) or {"partitions": [], "coordinator": 0}
        return sum(partition["offset"] or 0 for partition in found["partitions"]), found["coordinator"]

    def records(self, topic, *flags):
        """Returns all records of a topic as (partition, offset, value)."""
        read = self.quipu("consume", topic, *flags)
        if read.returncode != 0:
            raise AssertionError(read.stderr[-200:])
        rows = [line.split("\t") for line in read.stdout.splitlines()]
        return [(int(row[0]), int(row[1]), row[-1]) for row in rows]

    def kill(self, number):
        self.nodes[number].kill()

    def restart_node(self, number):
        self.nodes[number].spawn()
        self.nodes[number].wait()

    def wait_until_healthy(self):
        """Restarts all dead nodes and waits until every partition has a leader."""
        for number, node in self.nodes.items():
            if node.process.poll() is not None:
                self.restart_node(number)
        eventually(lambda: self.quipu("cluster", "status").returncode == 0, "the cluster is not healthy again", START_TIMEOUT)

    def close(self):
        for node in self.nodes.values():
            node.close()
        shutil.rmtree(self.directory)

"""Runs the cluster of an archive for write_data.py, and writes what only a cluster has."""

import itertools
import json
import os
import random
import shutil
import signal
import subprocess

from node import Node, until
from steps import json_step, lines

# These ports are above those of the tests, and below those that Linux assigns.
FIRST_PORT = 32010


class ArchivedCluster:
    """Three nodes, which the writer uses like one.

    Their data contains their addresses, so a test must listen there again. Each release has its own
    loopback network, so that the tests of several releases can run at once.
    """

    def __init__(self, writer):
        self.writer = writer
        self.network = f"127.{random.randint(1, 254)}.{random.randint(1, 254)}"
        self.nodes = {number: self.node(number) for number in (1, 2, 3)}
        self.grpc = ",".join(it.grpc for it in self.nodes.values())
        self.kafka = ",".join(it.kafka for it in self.nodes.values())
        first = self.nodes[1]
        self.sqs, self.amqp = first.sqs, first.amqp
        self.redis, self.schemas = first.redis, first.schemas
        writer.checks["nodes"] = [it.grpc for it in self.nodes.values()]

    def node(self, number):
        ports = itertools.count(FIRST_PORT)
        data = self.writer.directory / f"node-{number}"
        return Node(data, lambda: f"{self.network}.{number}:{next(ports)}")

    def start_node(self, number, *membership):
        self.nodes[number].start(self.writer.binary, "server", f"--node-id={number}", *membership)

    def start(self):
        voters = ",".join(f"{number}@{node.grpc}" for number, node in self.nodes.items())
        for number in self.nodes:
            self.start_node(number, "--voters", voters)
        self.wait_healthy()

    def wait_healthy(self):
        for node in self.nodes.values():
            node.wait_healthy(self.writer.binary)

    def end(self, numbers, killed):
        """Stops the nodes, after it has copied their files as a kill would leave them."""
        nodes = [self.nodes[it] for it in numbers]
        for node in nodes:
            node.process.send_signal(signal.SIGSTOP)
        for node in nodes:
            os.waitpid(node.process.pid, os.WUNTRACED)
            subprocess.run(["cp", "--archive", "--sparse=always", node.data, killed], check=True)
        for node in nodes:
            node.process.send_signal(signal.SIGCONT)
        for node in nodes:
            node.stop()

    def kill(self):
        for node in self.nodes.values():
            node.kill()


def write_replicated_topics(writer):
    """Each node leads a partition with sealed segments."""
    writer.create("plain", "--partitions 3 --config segment.bytes=4096")
    values = [f"{number:04}" * 60 for number in range(40)]
    for partition in range(3):
        writer.ok(f"produce plain --partition {partition} --batch-bytes 1KiB", lines(values))
    writer.ok("topic delete-records plain --partition 0 --before 20")
    for partition, kept in enumerate([values[20:], values, values]):
        writer.holds("plain", kept, partition)
    [topic] = writer.recorded("topic describe plain --json")["output"]
    writer.stays(json_step("topic describe plain --json", {"id": topic["id"]}))


def write_membership(writer):
    """A fourth node joins, takes a replica, and is removed. It keeps its old feature level."""
    cluster = writer.node
    fourth = cluster.nodes[4] = cluster.node(4)
    cluster.start_node(4, "--join", cluster.grpc)
    cluster.wait_healthy()
    writer.ok("cluster reassign plain --partition 1 --replicas 1,2,4")

    def has_moved():
        partition = json.loads(writer.ok("topic describe plain --json"))["partition_states"][1]
        return sorted(partition["replicas"]) == [1, 2, 4]

    until("the move", has_moved)
    writer.ok("cluster decommission 4")
    fourth.kill()
    del cluster.nodes[4]
    shutil.rmtree(fourth.data)
    cluster.wait_healthy()


def write_lag(writer, killed):
    """The third node ends first, so it must catch up under the next release."""
    writer.create("lagging")
    writer.ok("produce lagging", "everywhere\n")
    writer.node.end([3], killed)
    writer.ok("produce lagging", "on two nodes\n")
    writer.holds("lagging", ["everywhere", "on two nodes"])

"""A store, a proxy in front of it, and the clusters that use them. All listen on loopback."""

import contextlib
import json
import os
import pathlib
import shutil
import subprocess
import tempfile
from unittest import mock

import checks
import nodes
from checks import require
from nodes import eventually, free_port
from proxy import Proxy
from stores import STORES
from workspace import SPARK_SETTINGS, TIMEOUT, Workspace

WAIT = 90
# A partition keeps about 128 KiB on each disk.
TIERED = ["remote.storage.enable=true", "segment.bytes=65536", "local.retention.bytes=131072"]


class Stage(Workspace):
    """Ends all its processes on exit. After a failure, it keeps the logs."""

    def __init__(self, binary, parent=None, store="s3"):
        # A workspace would start a cluster before the store exists.
        contextlib.ExitStack.__init__(self)
        self.binary, self.processes = binary, {}
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="quipu-bucket-", dir=parent)).resolve()
        self.failures = len(failures())
        self.push(self.clean_up)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "AZURE_", "QUIPU_"))}
        self.environment = inherited | SPARK_SETTINGS
        # PyArrow's client must not ask a cloud for its region.
        os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
        try:
            self.store = STORES[store](self)
        except BaseException:
            self.close()
            raise
        self.url, self.proxy = self.url_of("cluster"), Proxy(self.store.port)
        self.through_proxy = {self.store.endpoint_variable: self.proxy.endpoint}
        self.callback(self.proxy.refuse)

    def url_of(self, prefix, bucket=None):
        return f"{self.store.scheme}://{bucket or self.store.bucket}/{prefix}"

    def clean_up(self, failure, *_):
        if not failure and len(failures()) == self.failures:
            shutil.rmtree(self.directory)
            return
        for data in [self.directory / "store", *self.directory.glob("*/*/data")]:
            shutil.rmtree(data)
        print(f"kept for inspection: {self.directory}")

    def start(self, name, *command, **options):
        self.processes[name] = super().start(name, *command, **options)
        return self.processes[name]

    def new_cluster(self, name, size=1, url="", **variables):
        """Starts a cluster with a bucket, unless `url` is None. `variables` are its environment."""
        cluster = Cluster(self.binary, self.directory / name, size, self.environment | variables, url or self.url)
        self.callback(cluster.kill_all)
        cluster.start()
        if url is not None:
            cluster.configure(f"quipu.bucket.url={cluster.url}")
            eventually(lambda: cluster.status().get("points"), "the cluster took no restore point", WAIT)
        return cluster


def failures():
    return [text for result, text in checks.results if result == "FAILED"]


class Node(nodes.Node):
    environment = None

    def spawn(self):
        with mock.patch.dict(os.environ, self.environment, clear=True):
            super().spawn()


class Cluster(nodes.Cluster):
    """A cluster with its own environment, and with its data in `directory/NODE/data`."""

    def __init__(self, binary, directory, size, environment, url):
        self.binary, self.directory, self.nodes, self.url = binary, directory, {}, url
        ports = {number: free_port() for number in range(1, size + 1)}
        voters = ",".join(f"{number}@127.0.0.1:{port}" for number, port in ports.items())
        for number, port in ports.items():
            arguments = ("server", "--node-id", str(number), "--voters", voters)
            self.nodes[number] = Node(binary, directory / str(number), grpc=port, arguments=arguments)
            self.nodes[number].environment = environment
        self.bootstrap = ",".join(node.bootstrap for node in self.nodes.values())
        self.grpc = ",".join(node.grpc for node in self.nodes.values())

    def start(self):
        for node in self.nodes.values():
            node.spawn()
        for node in self.nodes.values():
            node.wait()

    def kill_all(self):
        """No node has the time to react to the end of another one."""
        processes = [node.process for node in self.nodes.values() if node.process]
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()

    def erase(self):
        self.kill_all()
        for node in self.nodes.values():
            shutil.rmtree(node.data / "data")

    def ok(self, *arguments, lines="", timeout=TIMEOUT):
        """Runs a command, which must succeed. Returns its standard output."""
        command = [self.binary, *map(str, arguments), "--broker", self.grpc]
        done = subprocess.run(command, input=lines, capture_output=True, text=True, timeout=timeout)
        require(done.returncode == 0, f"{done.stdout}{done.stderr}\nquipu {arguments} ended with {done.returncode}")
        return done.stdout

    def configure(self, *settings):
        self.ok("cluster", "config", *(f"--set={it}" for it in settings))

    def create(self, topic, partitions=1, settings=TIERED, replicas=None):
        sizes = ["--partitions", partitions, "--replication-factor", replicas or len(self.nodes)]
        self.ok("topic", "create", topic, *sizes, *(f"--config={it}" for it in settings))
        eventually(lambda: len(self.leaders(topic)) == partitions, f"{topic} has no leaders", TIMEOUT)

    def partitions(self, topic):
        return json.loads(self.ok("topic", "describe", topic, "--json"))["partition_states"]

    def status(self):
        """Returns the output of `quipu remote status`, even if it has problems."""
        return json.loads(self.quipu("remote", "status", "--json").stdout or "{}")

    def figure(self, topic, name):
        """Returns a figure of `quipu remote status`, or None if the topic is not listed."""
        return next((it[name] for it in self.status().get("topics", []) if it["topic"] == topic), None)

    def wait_for_eviction(self, topic, records):
        eventually(lambda: (self.figure(topic, "evicted_records") or 0) >= records, f"{topic} evicted less than {records} records", WAIT, 0.3)

    def save(self):
        """Takes a complete restore point. An election makes the command fail."""
        eventually(lambda: self.quipu("remote", "save", "--timeout=50").returncode == 0, "no restore point is complete", WAIT, 1)

    def take_over(self, *options):
        return self.ok("cluster", "restore", "--from", self.url, "--take-over", "--yes", *options)

"""Starts the peers on loopback, and ends them however the harness ends."""

import contextlib
import functools
import itertools
import json
import pathlib
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from typing import NamedTuple

import machine
import tools

HERE = pathlib.Path(__file__).resolve().parent
CACHE = HERE.parent.parent / "target/peers"
KAFKA, NATS = f"Kafka {tools.KAFKA}", f"NATS {tools.NATS}"
START_TIMEOUT = 180
# A JVM's rate can pause on its way up. It is warm when its compilers take less than this share.
COMPILER_SHARE = 0.05
NODE_CERTS = "certs/nodes/127.0.0.1"
PASSWORD = "a password of this benchmark"
# The options of Kafka's start script.
BROKER_JVM = [
    "-Xms1G", "-Xmx1G", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35", "-XX:+ExplicitGCInvokesConcurrent",
]  # fmt: skip
KAFKA_SETTINGS = """process.roles=broker,controller
controller.listener.names=CONTROLLER
# With buffers of a fixed size, replication stalls on loopback. -1 leaves their size to the kernel.
socket.send.buffer.bytes=-1
socket.receive.buffer.bytes=-1
replica.socket.receive.buffer.bytes=-1
# These waits are not measured: for the members of a new group, and for the removal of files.
group.initial.rebalance.delay.ms=0
group.share.min.heartbeat.interval.ms=500
group.share.heartbeat.interval.ms=500
log.initial.task.delay.ms=100
log.segment.delete.delay.ms=100
log.retention.check.interval.ms=30000
"""


class Setup(NamedTuple):
    nodes: int
    sync_ms: float
    disk_mb_s: float
    rtt_ms: float
    link_mbit_s: float = 0
    tls: bool = False


@functools.cache
def program(name: str) -> pathlib.Path:
    """Builds a helper from its C file or its directory of Go."""
    CACHE.mkdir(parents=True, exist_ok=True)
    if (HERE / name).is_dir():
        tools.sh("go", "build", "-buildvcs=false", "-o", CACHE / name, ".", cwd=HERE / name)
    else:
        tools.sh("cc", "-O2", "-pthread", "-o", CACHE / name, HERE / f"{name}.c")
    return CACHE / name


@functools.cache
def rdkafka_row() -> pathlib.Path:
    prefix, binary = tools.librdkafka(HERE.parent.parent), CACHE / "rdkafka_row"
    tools.sh("cc", "-O2", "-pthread", f"-I{prefix}/include", "-o", binary, HERE / "rdkafka_row.c", f"-L{prefix}/lib", f"-Wl,-rpath,{prefix}/lib", "-lrdkafka")
    return binary


def java(*arguments: object) -> list[object]:
    return ["java", "-cp", tools.jars(CACHE), *arguments]


def free_addresses(first_port: int) -> Iterator[str]:
    """Counts upwards. A port that the kernel picks could go to an outgoing connection meanwhile."""
    for port in itertools.count(first_port):
        with contextlib.suppress(OSError):
            socket.create_server(("127.0.0.1", port)).close()
            yield f"127.0.0.1:{port}"


class Cluster:
    """The processes of one peer, with its clients. They share the process group of a guard, which
    kills the group when its input closes. The kernel closes it even after `kill -9` of the harness."""

    def __init__(self, stack: contextlib.ExitStack, name: str, setup: Setup, data: pathlib.Path, addresses: Iterator[str]) -> None:
        self.name, self.setup, self.addresses = name, setup, addresses
        self.folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peers-", dir=data)))
        self.guard = subprocess.Popen(["sh", "-c", "read -r _; kill -KILL 0"], stdin=subprocess.PIPE, process_group=0)
        self.processes: list[subprocess.Popen[bytes]] = []
        self.brokers: list[int] = []
        self.commands: list[list[object]] = []
        self.kafka_settings: list[str] = []
        stack.callback(self.stop)
        # `inner` has Quipu's gRPC ports, Kafka's controllers or the routes of NATS.
        self.clients, self.inner, self.http = ([next(addresses) for _ in range(setup.nodes)] for _ in range(3))

    def stop(self) -> None:
        self.guard.communicate()
        for process in self.processes:
            process.wait()

    def shut_down(self) -> None:
        """Ends the brokers in order, and keeps their data."""
        while self.processes:
            self.processes[-1].terminate()
            self.processes.pop().wait()

    def run(self, *command: object, timeout: float = 900, check: bool = True) -> str:
        """Runs a client, and returns its output."""
        done = subprocess.run(
            list(map(str, command)), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, timeout=timeout, process_group=self.guard.pid,
        )  # fmt: skip
        if check and done.returncode:
            raise self.failure(f"{' '.join(done.args)} failed:\n{done.stdout[-2000:]}")
        return done.stdout

    def converse(self, *command: object) -> subprocess.Popen[str]:
        """Starts a client that reads and prints lines."""
        return subprocess.Popen(
            list(map(str, command)), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, process_group=self.guard.pid,
        )  # fmt: skip

    def failure(self, text: str) -> RuntimeError:
        log = (self.folder / "log").read_text(errors="replace") if self.processes else ""
        return RuntimeError(f"{self.name}: {text}\nThe end of the brokers' log:\n{log[-2000:]}")

    def spawn(self, *command: object) -> int:
        with open(self.folder / "log", "a") as log:
            words = list(map(str, command))
            self.processes.append(subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=self.guard.pid))
        return self.processes[-1].pid

    def start(self, commands: list[list[object]]) -> None:
        disk: list[object] = []
        if self.setup.sync_ms or self.setup.disk_mb_s:
            disk = [program("slow_disk"), self.setup.sync_ms * 1e3, self.setup.disk_mb_s * 1e6, machine.device_counters(self.folder)]
        self.commands = [[*disk, *command] for command in commands]
        self.brokers = [self.spawn(*command) for command in self.commands]
        for address in self.clients:
            self.await_port(address)
        if disk:
            self.brokers = [int(pathlib.Path(f"/proc/{it}/task/{it}/children").read_text()) for it in self.brokers]

    def await_port(self, address: str) -> None:
        end = time.monotonic() + START_TIMEOUT
        while time.monotonic() < end and all(it.poll() is None for it in self.processes):
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port_of(address))):
                return
            time.sleep(0.1)
        raise self.failure(f"no broker listens at {address}")

    def behind_link(self, address: str) -> str:
        """Returns the address to advertise for a listener."""
        if not (self.setup.rtt_ms or self.setup.link_mbit_s):
            return address
        near = next(self.addresses)
        self.spawn(program("light"), f"-listen={near}", f"-broker={address}", f"-round-trip={self.setup.rtt_ms}ms", f"-megabits={self.setup.link_mbit_s}", "link")
        return near

    def processor_seconds(self) -> float:
        return sum(map(machine.process_seconds, self.brokers))

    def compiler_seconds(self) -> float:
        """Returns the time of the JVMs' compilers."""
        threads = (thread for it in self.brokers for thread in machine.thread_nanoseconds(it).items())
        return float(sum(used for (name, _), used in threads if "CompilerThre" in name)) / 1e9

    def settle(self) -> None:
        """Waits until the brokers use under a fifth of a core, so that they do not disturb the next turn."""
        for _ in range(100):
            before = self.processor_seconds()
            time.sleep(0.3)
            if self.processor_seconds() - before < 0.3 / 5:
                return

    def wait_for_deletions(self) -> None:
        """Waits until the brokers have freed the space of deleted topics, which occupies the disk."""
        end = time.monotonic() + 30
        while any(map(machine.has_deleted_segments, self.brokers)) and time.monotonic() < end:
            time.sleep(0.2)

    def create_certificates(self, quipu: pathlib.Path) -> None:
        """All peers get the same kind of keys. With TLS, this precedes the start of Kafka and NATS."""
        self.run(quipu, "cert", "init", self.folder / "certs", "--node=127.0.0.1")

    def start_quipu(self, binary: pathlib.Path) -> None:
        advertised = [self.behind_link(it) for it in self.inner]
        secure, admin = list[str](), list[str]()
        if self.setup.tls:
            self.create_certificates(binary)
            (self.folder / "password").write_text(PASSWORD)
            secure = [f"--certs-dir={self.folder / NODE_CERTS}", f"--admin-password-file={self.folder}/password"]
            admin = [f"--certs-dir={self.folder}/certs/users/admin"]
        self.start([
            [
                binary, "server", f"--node-id={index + 1}", f"--voters={voters(advertised)}", f"--data-dir={self.folder}/{index}",
                f"--grpc-listen={self.inner[index]}", f"--advertised-grpc={advertised[index]}",
                f"--kafka-listen={address}", f"--kafka-advertise={self.behind_link(address)}",
                f"--http-listen={self.http[index]}", "--console=full", *secure,
            ]
            for index, address in enumerate(self.clients)
        ])  # fmt: skip
        self.run(binary, "cluster", "status", "--wait=1m", "--broker", ",".join(self.inner), *admin)

    def light_client(self) -> list[object]:
        """Returns the start of a command of the light client."""
        command: list[object] = [program("light"), f"-broker={self.clients[0]}"]
        if not self.setup.tls:
            return command
        command += ["-tls", f"-ca={self.folder}/certs/ca.crt"]
        return command if self.name in (KAFKA, NATS) else ["env", f"QUIPU_PASSWORD={PASSWORD}", *command, "-user=admin"]

    def start_kafka(self) -> None:
        nodes, majority = self.setup.nodes, self.setup.nodes // 2 + 1
        files = [self.folder / f"{index}.properties" for index in range(nodes)]
        protocol, secure = "SSL" if self.setup.tls else "PLAINTEXT", list[str]()
        if self.setup.tls:
            certs = self.folder / NODE_CERTS
            (certs / "node.pem").write_text((certs / "node.key").read_text() + (certs / "node.crt").read_text())
            secure = [
                "listener.security.protocol.map=SSL:SSL,CONTROLLER:SSL", "inter.broker.listener.name=SSL",
                "ssl.keystore.type=PEM", f"ssl.keystore.location={certs}/node.pem",
                "ssl.truststore.type=PEM", f"ssl.truststore.location={certs}/ca.crt",
            ]  # fmt: skip
        for index, file in enumerate(files):
            lines = [
                f"node.id={index + 1}", f"controller.quorum.voters={voters(self.inner)}", f"log.dirs={self.folder}/{index}",
                f"listeners={protocol}://{self.clients[index]},CONTROLLER://{self.inner[index]}",
                f"advertised.listeners={protocol}://{self.behind_link(self.clients[index])}",
                f"min.insync.replicas={majority}", f"offsets.topic.replication.factor={nodes}", *secure,
            ]  # fmt: skip
            for state in ("transaction.state.log", "share.coordinator.state.topic"):
                lines += [f"{state}.replication.factor={nodes}", f"{state}.min.isr={majority}"]
            file.write_text(KAFKA_SETTINGS + "\n".join(lines))
            self.run(*java("-XX:TieredStopAtLevel=1", "kafka.tools.StorageTool", "format", "-t", "cXVpcHUtYmVuY2gtY2xvdQ", "-c", file))
        self.start([java(*BROKER_JVM, "kafka.Kafka", file) for file in files])

    def configure_kafka(self, syncs: bool, fetchers: int) -> None:
        """A leader syncs on a thread for requests, and a follower on a fetcher, one partition after another."""
        settings = [f"log.flush.interval.messages={1 if syncs else 2**63 - 1}", f"num.io.threads={32 if syncs else 8}", f"num.replica.fetchers={fetchers}"]
        if settings != self.kafka_settings:
            self.run(*self.light_client(), f"-replicas={self.setup.nodes}", "configure", *settings)
            self.kafka_settings = settings

    def start_nats(self) -> None:
        files = [self.folder / f"{index}.conf" for index in range(self.setup.nodes)]
        routes, certs = [self.behind_link(it) for it in self.inner], self.folder / NODE_CERTS
        keys = {"cert_file": f"{certs}/node.crt", "key_file": f"{certs}/node.key", "ca_file": f"{certs}/ca.crt", "timeout": 30}
        secure = {"tls": keys} if self.setup.tls else {}
        for index, file in enumerate(files):
            settings = {
                "server_name": str(port_of(self.behind_link(self.clients[index]))), "listen": self.clients[index], **secure,
                "jetstream": {"store_dir": f"{self.folder}/{index}", "sync_interval": "always"},
                "cluster": {"name": "bench", "listen": self.inner[index], "advertise": routes[index], "routes": [f"nats://{it}" for it in routes], **secure},
            }  # fmt: skip
            file.write_text(json.dumps(settings, indent=1))
        self.start([[tools.nats_server(CACHE), "-c", file] for file in files])


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def voters(addresses: list[str]) -> str:
    return ",".join(f"{node}@{address}" for node, address in enumerate(addresses, 1))

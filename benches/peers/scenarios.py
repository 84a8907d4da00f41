"""The scenarios, and the loads that they put on a cluster."""

import argparse
import concurrent.futures
import dataclasses
import json
import os
import re
import time
import urllib.request
from collections.abc import Callable

import machine
import tools
from clusters import CACHE, HERE, NATS, Cluster, Setup, java
from machine import Figures

# Clients that need a number of records get this many bytes for each second of a turn.
NOMINAL_BYTES_PER_SECOND = 50e6


@dataclasses.dataclass(frozen=True)
class Scenario:
    """Scenarios that differ only in their title and their headline are measured once."""

    title: str = dataclasses.field(compare=False)
    load: Callable[["Turn"], Figures]
    # The figures in the chart. The first one also shows when a peer is warm.
    headline: tuple[str, ...] = dataclasses.field(default=("MB/s", "p99 ms"), compare=False)
    peers: tuple[str, ...] = ("quipu", "kafka")
    tls: bool = False
    # `--set` changes the remaining fields. 0 turns a limit or a delay off.
    nodes: int = 3
    partitions: int = 48
    size: int = 1024
    rate: int = 0
    sync_ms: float = 0.0
    disk_mb_s: float = 0.0
    rtt_ms: float = 0.0
    producers: int = 4
    batch: int = 15
    request: int = 4
    behind_s: float = 0.0
    members: int = 20
    fetchers: int = 1
    streams: int = 3
    fast_batches: int = 0

    def light_flags(self) -> list[str]:
        shape = [f"-{name}={getattr(self, name)}" for name in ("producers", "size", "batch", "request")]
        return [*shape, f"-requests={self.rate / self.batch / self.request}"]

    def setup(self) -> Setup:
        return Setup(self.nodes, self.sync_ms, self.disk_mb_s, self.rtt_ms, tls=self.tls)


@dataclasses.dataclass
class Turn:
    """One run of a load on one peer, in an existing topic."""

    scenario: Scenario
    cluster: Cluster
    options: argparse.Namespace
    topic: str
    seconds: float

    def amount(self) -> int:
        return max(100, round(self.seconds * (self.scenario.rate or NOMINAL_BYTES_PER_SECOND / self.scenario.size)))

    def light_command(self, command: str, *flags: str) -> list[object]:
        shape = [f"-partitions={self.scenario.partitions}", f"-replicas={self.scenario.nodes}"]
        if self.cluster.name == NATS:
            shape += [f"-streams={self.scenario.streams}", f"-fast-batches={bool(self.scenario.fast_batches)}"]
        return [*self.cluster.light_client(), f"-topic={self.topic}", *shape, *flags, command]

    def light(self, command: str, *flags: str) -> str:
        return self.cluster.run(*self.light_command(command, *flags))

    def create_files(self) -> float:
        """Writes a record to each partition, because Quipu creates files only then. Returns the records of the topic."""
        self.light("produce", "-duration=0s")
        return last_json(self.light("count"))["records"]

    def java_tool(self, name: str, *flags: object) -> str:
        target = ["--bootstrap-server", self.cluster.clients[0], "--topic", self.topic]
        return self.cluster.run(*java(f"org.apache.kafka.tools.{name}", *target, *flags))

    def quipu_bench(self, *flags: str, prefix: tuple[str, ...] = ()) -> str:
        """All peers get the client of the first binary."""
        return self.cluster.run(*prefix, self.options.client, "bench", *flags, "--json", "--broker", ",".join(self.cluster.inner))

    def expect(self, records: float, found: float, place: str) -> None:
        if found != records:
            raise self.cluster.failure(f"{records:.0f} records were acknowledged, but {place} has {found:.0f}")

    def metered(self, work: Callable[[], Figures]) -> Figures:
        """Adds the costs to the figures of some work, which include `records` and `records/s`."""

        def counters() -> list[float]:
            return [time.monotonic(), self.cluster.processor_seconds(), machine.client_seconds(), machine.busy_seconds(), machine.flushes(self.cluster.folder)]

        before, figures = counters(), work()
        elapsed, brokers, client, busy, flushes = (end - start for start, end in zip(before, counters(), strict=True))
        percent = 100 / elapsed / (os.cpu_count() or 1)
        return {"MB/s": figures["records/s"] * self.scenario.size / 1e6} | figures | {
            "brokers s/GB": brokers * 1e9 / figures["records"] / self.scenario.size,
            "client %": client * percent,
            "others %": max(0, busy - brokers - client) * percent,
            "disk flushes/s": flushes / elapsed,
        }

    def write(self, work: Callable[[], Figures], earlier_records: float = 0) -> Figures:
        """Meters a producer, and checks that the log has exactly the acknowledged records."""
        before, figures = machine.written_bytes(self.cluster.folder), self.metered(work)
        written = machine.written_bytes(self.cluster.folder) - before
        self.expect(earlier_records + figures["records"], last_json(self.light("count"))["records"], "the log")
        return figures | {"disk bytes per byte": written / figures["records"] / self.scenario.size / self.scenario.nodes}

    def read(self, written: Figures, work: Callable[[], Figures]) -> Figures:
        """Meters a reader of the whole topic, and adds its figures to those of the producer."""
        figures = self.metered(work)
        self.expect(written["records"], figures.pop("records"), "the replay")
        return written | {f"replay {name}": value for name, value in figures.items()}


def last_json(output: str) -> Figures:
    """Returns the last object in the output, with the members of its inner objects."""
    found = json.loads(re.findall(r"^\{.*\}$", output, re.MULTILINE)[-1])
    return dict(found | found.pop("latency_ms", {}))


def parse(output: str, pattern: str, *names: str) -> Figures:
    found = list(re.finditer(pattern, output, re.MULTILINE))
    if not found:
        raise RuntimeError(f"the client's output does not match {pattern}:\n{output[-2000:]}")
    return dict(zip(names, map(float, found[-1].groups()), strict=True))


def light(turn: Turn) -> Figures:
    flags = turn.scenario.light_flags()
    return turn.write(lambda: last_json(turn.light("produce", f"-duration={turn.seconds}s", *flags)), turn.create_files())


def catch_up(turn: Turn) -> Figures:
    peak, behind = light(turn), turn.scenario.behind_s
    half = dataclasses.replace(turn.scenario, rate=round(peak["records/s"] / 2))
    flags = [*half.light_flags(), f"-behind={behind}s", f"-duration={3 * behind}s"]
    return {"peak MB/s": peak["MB/s"]} | turn.write(lambda: last_json(turn.light("catch-up", *flags)), turn.create_files())


def rebalance(turn: Turn) -> Figures:
    turn.create_files()
    return last_json(turn.light("rebalance", f"-members={turn.scenario.members}", f"-duration={turn.seconds / 3}s"))


def java_producer(turn: Turn) -> Figures:
    records = turn.amount()
    # Each turn has a new JVM. Its last summary leaves out the records of the warm-up.
    flags = [f"--num-records={records}", f"--warmup-records={records // (2 if turn.scenario.rate else 4)}"]
    flags += [f"--record-size={turn.scenario.size}", f"--throughput={turn.scenario.rate or -1}", "--command-property", "acks=all"]
    summary = r"([\d.]+) records/sec .* (\d+) ms 50th.* (\d+) ms 99th", "records/s", "p50 ms", "p99 ms"
    return turn.write(lambda: {"records": records} | parse(turn.java_tool("ProducerPerformance", *flags), *summary))


def java_clients(turn: Turn) -> Figures:
    flags = [f"--num-records={turn.amount()}", "--hide-header"]
    # The fifth column has the records, and the last one their rate from the first fetch on.
    columns = r"^(?:[^,\n]+, ){4}(\d+), .*, ([\d.]+)$", "records", "records/s"
    return turn.read(java_producer(turn), lambda: parse(turn.java_tool("ConsumerPerformance", *flags), *columns))


def librdkafka(turn: Turn) -> Figures:
    tool = [tools.rdkafka_performance(CACHE), "-b", turn.cluster.clients[0], "-t", turn.topic, "-c", turn.amount()]

    def run(counted: str, *flags: object) -> Figures:
        # The exit status is unreliable, because the tool counts other events as records.
        return parse(turn.cluster.run(*tool, *flags, check=False), rf"(\d+) {counted} .*?(\d+) msgs/s", "records", "records/s")

    written = turn.write(lambda: run("delivered", "-P", "-s", turn.scenario.size, "-a", -1))
    turn.expect(written["records"], turn.amount(), "the load")
    # With its default queue, the consumer pauses for a second whenever the broker is faster.
    settings = ["auto.offset.reset=earliest", "queued.min.messages=10000000", "queued.max.messages.kbytes=2000000"]
    return turn.read(written, lambda: run("messages", "-G", f"{turn.topic}-readers", *(f"-X{it}" for it in settings)))


def rust_client(turn: Turn) -> Figures:
    def bench(*flags: str) -> Figures:
        found = last_json(turn.quipu_bench(*flags, f"--topic={turn.topic}"))
        latencies = {f"{it} ms": found[it] for it in ("p50", "p99") if it in found}
        return {"records": found["records"], "records/s": found["records_per_second"]} | latencies

    # At full speed, the nominal amount would take a fraction of the turn.
    load = [f"--rate={turn.scenario.rate}", f"--records={turn.amount()}"] if turn.scenario.rate else [f"--records={3 * turn.amount()}"]
    written = turn.write(lambda: bench("produce", "--read-along", f"--record-size={turn.scenario.size}", *load))
    return turn.read(written, lambda: bench("consume"))


def beside_readers(turn: Turn) -> Figures:
    def cold_replay() -> None:
        for segment in turn.cluster.folder.glob("*/topics/*/*/*.log"):
            with open(segment, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        # A consumer normally has its own machine.
        turn.quipu_bench("consume", f"--topic={turn.topic}", prefix=("chrt", "--idle", "0"))

    def search() -> None:
        with urllib.request.urlopen(f"http://{turn.cluster.http[0]}/api/v1/topics/{turn.topic}/search?text=no-such-text") as response:
            response.read()

    def p99(reader: Callable[[], None]) -> float:
        with concurrent.futures.ThreadPoolExecutor() as pool:
            rate = turn.scenario.rate or 1000
            single = ["--topic=live", f"--records={round(rate * turn.seconds / 4) + 1}", f"--rate={rate}", "--linger-ms=0"]
            producing = pool.submit(turn.quipu_bench, "produce", *single)
            while not producing.done():
                reader()
        return last_json(producing.result())["p99"]

    history = [f"--topic={turn.topic}", f"--records={2 * turn.amount()}", f"--record-size={turn.scenario.size}"]
    written = last_json(turn.quipu_bench("produce", *history))
    turn.expect(written["records"], last_json(turn.light("count"))["records"], "the log")
    os.sync()
    # The first records also create the topic.
    p99(lambda: time.sleep(0.1))
    readers: dict[str, Callable[[], None]] = {"alone": lambda: time.sleep(0.1), "beside a cold replay": cold_replay, "beside a search": search}
    return {"MB/s": written["megabytes_per_second"]} | {f"p99 ms {name}": p99(reader) for name, reader in readers.items()}


def beside_replay(turn: Turn) -> Figures:
    """The readers run at idle priority, because a consumer normally has its own machine."""

    def cold_replay() -> None:
        for segment in history:
            with open(segment, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        turn.cluster.run("chrt", "--idle", "0", *turn.light_command("replay", f"-duration={turn.seconds / 2}s"))

    def busy_loop() -> None:
        turn.cluster.run("timeout", 1, "chrt", "--idle", "0", "sh", "-c", "while :; do :; done", check=False)

    def p99(reader: Callable[[], None]) -> float:
        with concurrent.futures.ThreadPoolExecutor() as pool:
            producing = pool.submit(turn.light, "produce", f"-duration={turn.seconds}s", *turn.scenario.light_flags())
            while not producing.done():
                reader()
        return last_json(producing.result())["p99 ms"]

    turn.create_files()
    turn.light("produce", f"-duration={turn.seconds}s", *dataclasses.replace(turn.scenario, rate=0).light_flags())
    os.sync()
    history = [it for it in turn.cluster.folder.rglob("*.log") if it.stat().st_size > 1 << 20]
    readers: dict[str, Callable[[], None]] = {"alone": lambda: time.sleep(0.1), "beside a busy loop": busy_loop, "beside a cold replay": cold_replay}
    return {f"p99 ms {name}": p99(reader) for name, reader in readers.items()}


def share_groups(turn: Turn) -> Figures:
    records = int(java_producer(turn)["records"])
    # This program and the next one run two rounds, because the first warms up their own JVM.
    output = turn.cluster.run(*java(HERE / "ShareGroups.java", turn.topic, records, 2, turn.cluster.clients[0]))
    return parse(output, r"^[\d.:]+ ([\d.E]+) ([\d.E]+)$", "consumer group, records/s", "share group, records/s")


def transactions(turn: Turn) -> Figures:
    output = turn.cluster.run(*java(HERE / "Transactions.java", turn.seconds / 8, 2, turn.cluster.clients[0]))
    return {name: float(value) for name, value in re.findall(r"^[\d.:]+\t(.+)\t(.+)$", output, re.MULTILINE)}


ALL_LOGS = ("quipu", "kafka", "kafka-sync", "nats")
# Neighbours with the same setup share their brokers.
SCENARIOS = {
    "batches": Scenario("Batches of 16 KiB", light, peers=ALL_LOGS),
    "disk-bytes": Scenario("Batches of 16 KiB", light, ("disk bytes per byte",), ALL_LOGS),
    "large-batches": Scenario("Batches of 256 kB", light, peers=ALL_LOGS, batch=250, request=1),
    "many-partitions": Scenario("1,000 partitions", light, ("MB/s",), partitions=1000, batch=1, request=64),
    "single-records": Scenario("One record in each request", light, ("records/s",), ("quipu", "kafka", "kafka-sync"), size=100, producers=32, batch=1, request=1),
    "java": Scenario("Java's default producer", java_producer, ("MB/s",)),
    "java-steady": Scenario("Java at 3,000 records/s", java_producer, ("p50 ms", "p99 ms"), rate=3000),
    "grpc": Scenario("The Rust client, with a group reading along", rust_client, ("MB/s", "replay MB/s"), ("quipu",)),
    "grpc-steady": Scenario("The same at 3,000 records/s", rust_client, ("p50 ms", "p99 ms"), ("quipu",), rate=3000),
    "cloud": Scenario("Syncs and round trips of 2 ms", light, sync_ms=2.0, rtt_ms=2.0),
    "one-broker": Scenario("One broker", light, nodes=1, partitions=16),
}
ON_REQUEST = {
    "catch-up": Scenario("A consumer that is a minute behind", catch_up, ("consumer MB/s",), behind_s=60.0),
    "java-clients": Scenario("Java's clients", java_clients, ("MB/s", "replay MB/s"), nodes=1, partitions=16),
    "librdkafka": Scenario("librdkafka", librdkafka, ("MB/s", "replay MB/s"), nodes=1, partitions=16),
    "share-groups": Scenario("Java's share consumer", share_groups, ("share group, records/s",), nodes=1, partitions=16),
    "transactions": Scenario("Java's transactions", transactions, ("one record, 64 producers, transactions/s",), nodes=1, partitions=1),
    "beside-readers": Scenario("Single records beside readers", beside_readers, peers=("quipu",), nodes=1, partitions=4),
    "beside-replay": Scenario("Batches beside a cold replay", beside_replay, ("p99 ms beside a cold replay",), nodes=1, partitions=16, rate=60_000),
    "rebalance": Scenario("A member joins and leaves", rebalance, ("longest ms while a member joins",), nodes=1, partitions=60),
    "tls": Scenario("One broker with TLS", light, peers=("quipu",), tls=True, nodes=1, partitions=16),
}

"""The rows of `rows`, the command of each peer's client, and the settings that the peers try."""

import dataclasses
from typing import Any

from clusters import KAFKA, NATS, rdkafka_row
from scenarios import Scenario, Turn, light

# The default buffer of the Rust client. At full speed, librdkafka gets as much.
BUFFER_BYTES = 64 << 20
RATE, LATENCY = ("records/s",), ("p50 ms", "p99 ms")


@dataclasses.dataclass(frozen=True)
class Row(Scenario):
    """A row has tasks that await their sends, or a rate with groups, or else runs at full speed."""

    partitions: int = 1
    size: int = 100
    streams: int = 1
    tasks: int = 0
    keys: bool = False
    groups: int = 0
    # The trials of the peers change these.
    linger_ms: float = 0
    batch_records: int = 10_000
    window: int = 0

    @property
    def is_full_speed(self) -> bool:
        return not (self.tasks or self.rate)


ROWS = {
    "1-task": Row("One task awaits each send", light, RATE, tasks=1),
    "16-tasks": Row("16 tasks", light, RATE, tasks=16),
    "256-tasks": Row("256 tasks", light, RATE, tasks=256),
    "16-tasks-keys": Row("16 tasks with keys on 12 partitions", light, RATE, tasks=16, keys=True, partitions=12),
    "256-tasks-keys": Row("256 tasks with keys on 12 partitions", light, RATE, tasks=256, keys=True, partitions=12),
    "delivery": Row("From send to delivery at 1,000/s", light, LATENCY, rate=1000, groups=1),
    "100-groups": Row("The same to 100 groups with keys on 12 partitions", light, LATENCY, rate=1000, groups=100, keys=True, partitions=12),
    "full-speed": Row("1 KiB at full speed on one partition", light, ("MB/s",), size=1024),
    "full-speed-48": Row("1 KiB at full speed on 48 partitions", light, ("MB/s",), size=1024, partitions=48),
}


def trials(kind: str, row: Row) -> list[dict[str, Any]]:
    """Returns a peer's first settings, and then the changes that could make it faster."""
    if kind == "nats" and row.is_full_speed:
        streams = [{"streams": 3}] if row.partitions > 1 else []
        return [{"fast_batches": 1, "window": 4096}, {"window": 16384}, {"fast_batches": 0}, *streams]
    if kind in ("quipu", "nats"):
        return [{}]
    # A follower syncs one partition after another on each fetcher.
    fetchers = [{"fetchers": 4}] if kind == "kafka-sync" and row.partitions > 1 else []
    if row.is_full_speed:
        return [{"linger_ms": 5}, {"linger_ms": 50}, *fetchers]
    if row.tasks == 1:
        return [{"linger_ms": 0}]
    if row.tasks and not row.keys:
        # The batch is full, and leaves, as soon as it has a record of each task.
        return [{"linger_ms": 0}, {"linger_ms": 5, "batch_records": row.tasks}]
    lingers = (10, 50) if row.groups > 1 else (0, 1, 5)
    return [*({"linger_ms": it} for it in lingers), *fetchers]


def command(turn: Turn, row: Row) -> list[object]:
    cluster = turn.cluster
    if cluster.name == NATS:
        load = [f"-window={row.tasks or row.window}", f"-messages={row.rate}", f"-groups={row.groups}"]
        return list(turn.light_command("row", f"-size={row.size}", f"-duration={turn.seconds}s", *load))
    if cluster.name == KAFKA:
        settings = [f"bootstrap.servers={','.join(cluster.clients)}", f"linger.ms={row.linger_ms}", f"batch.num.messages={row.batch_records}"]
        if cluster.setup.tls:
            settings += ["security.protocol=ssl", f"ssl.ca.location={cluster.folder}/certs/ca.crt"]
        window = row.tasks or BUFFER_BYTES // row.size
        return [rdkafka_row(), turn.topic, row.partitions, row.size, int(row.keys), window, row.rate, row.groups, turn.seconds, *settings]
    flags = [f"--topic={turn.topic}", f"--record-size={row.size}", "--warm-up", "--pause", "--json", f"--broker={','.join(cluster.inner)}"]
    if row.rate:
        flags += [f"--rate={row.rate}", f"--records={int(row.rate * turn.seconds)}", "--read-along", f"--groups={row.groups}"]
    else:
        flags += [f"--duration={round(turn.seconds * 1e3)}ms"]
    flags += [f"--tasks={row.tasks}"] if row.tasks else []
    flags += ["--keys"] if row.keys else []
    flags += [f"--certs-dir={cluster.folder}/certs/users/admin"] if cluster.setup.tls else []
    return [turn.options.client, "bench", "produce", *flags]

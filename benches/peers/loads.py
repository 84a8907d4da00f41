"""The loads of `compare`. Each keeps its topic for many short turns."""

import argparse
import contextlib
import dataclasses
import pathlib
from collections.abc import Callable, Iterator

import machine
from clusters import Cluster
from machine import Figures
from scenarios import SCENARIOS, Scenario, Turn, last_json, light

# Takes a turn. The figures include `records` and `records/s`.
Step = Callable[[], Figures]
# The records in a turn of the Rust client, and in the topic that it replays.
PRODUCED_RECORDS, REPLAYED_RECORDS = 1 << 16, 1 << 18


@dataclasses.dataclass(frozen=True)
class LightLoad:
    scenario: Scenario
    seconds: float = 0.25
    # Whether it writes enough to reuse the log's files and the page cache within seconds.
    is_heavy: bool = False
    unit = "batch"

    def units(self, records: float) -> float:
        return records / self.scenario.batch

    @contextlib.contextmanager
    def steps(self, cluster: Cluster, _binary: pathlib.Path, topic: str) -> Iterator[Step]:
        turn = Turn(self.scenario, cluster, argparse.Namespace(), topic, self.seconds)
        turn.light("create")
        records = [turn.create_files()]
        with cluster.converse(*turn.light_command("turns", *self.scenario.light_flags())) as client:

            def step() -> Figures:
                assert client.stdout
                print(f"{self.seconds}s", file=client.stdin, flush=True)
                if not (line := client.stdout.readline()).startswith("{"):
                    raise cluster.failure(f"the light client failed: {line}")
                figures = last_json(line)
                records.append(figures["records"])
                return figures

            yield step
        turn.expect(sum(records), last_json(turn.light("count"))["records"], "the log")


@dataclasses.dataclass(frozen=True)
class RustLoad:
    """Each build is its own client."""

    topic_flags: str
    batch_bytes: str
    is_heavy: bool
    replays: bool
    scenario = SCENARIOS["one-broker"]
    unit = "MB"

    def units(self, records: float) -> float:
        return records * self.scenario.size / 1e6

    @contextlib.contextmanager
    def steps(self, cluster: Cluster, binary: pathlib.Path, topic: str) -> Iterator[Step]:
        turn = Turn(self.scenario, cluster, argparse.Namespace(client=binary), topic, 0)

        def bench(records: int, *flags: str) -> Figures:
            before, found = machine.client_seconds(), last_json(turn.quipu_bench(*flags, f"--topic={topic}"))
            turn.expect(records, found["records"], "the client's report")
            return {"records": records, "records/s": found["records_per_second"], "client s": machine.client_seconds() - before}

        def produce(records: int = PRODUCED_RECORDS) -> Figures:
            return bench(records, "produce", f"--records={records}", f"--batch-bytes={self.batch_bytes}")

        cluster.run(binary, "topic", "create", topic, *self.topic_flags.split(), "--broker", cluster.inner[0])
        if self.replays:
            produce(REPLAYED_RECORDS)
            # The restart seals the closed segments, and empties the tails in memory.
            cluster.shut_down()
            cluster.start_quipu(binary)
        yield (lambda: bench(REPLAYED_RECORDS, "consume")) if self.replays else produce


Load = LightLoad | RustLoad
THREE_NODES: dict[str, Load] = {
    "batches": LightLoad(SCENARIOS["batches"], is_heavy=True),
    "single-records": LightLoad(SCENARIOS["single-records"]),
    "light-load": LightLoad(Scenario("300 records/s", light, size=100, rate=300, producers=1, batch=1, request=1)),
    "large-batches": LightLoad(SCENARIOS["large-batches"], is_heavy=True),
    # A request takes several tenths of a second.
    "many-partitions": LightLoad(SCENARIOS["many-partitions"], seconds=0.6),
    "many-partitions-gentle": LightLoad(dataclasses.replace(SCENARIOS["many-partitions"], producers=1, request=16), seconds=0.6),
}
LAYOUTS = {
    "active": ("--partitions 1 --config segment.bytes=1073741824", "1MiB"),
    "sealed": ("--partitions 1 --config segment.bytes=16777216", "1MiB"),
    "small": ("--partitions 64", "16KiB"),
}
ONE_NODE: dict[str, Load] = {
    f"{verb}-{name}": RustLoad(*layout, is_heavy=verb == "produce", replays=verb == "replay")
    for verb in ("produce", "replay")
    for name, layout in LAYOUTS.items()
}

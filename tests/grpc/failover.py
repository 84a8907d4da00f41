"""Kills nodes under producers and a group of consumers, and counts the records."""

import collections
import contextlib
import itertools
import os
import pathlib
import subprocess
import sys
import threading

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "interop"))
from nodes import Cluster, eventually

TOPIC, GROUP, PARTITIONS = "orders", "billing", 6
KEYS = [f"key-{number}" for number in range(50)]
TIMEOUT = 120


class Program:
    """A running example. Its output goes to files in the directory of the cluster."""

    def __init__(self, stack, cluster, name, command):
        self.name = name
        self.output, self.log = (pathlib.Path(cluster.directory, f"{name}.{kind}") for kind in ("out", "log"))
        with open(self.output, "w") as output, open(self.log, "w") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=log, bufsize=0)
        stack.callback(self.process.wait)
        stack.callback(self.process.kill)

    def check(self):
        assert not self.process.poll(), f"{self.name} has failed: {self.log.read_text()[-2000:]}"

    def wait(self):
        self.process.wait(TIMEOUT)
        self.check()

    def stop(self):
        self.process.terminate()
        self.wait()

    def repetitions(self):
        return self.log.read_text().count("repeating")

    def rows(self):
        """Returns the complete lines of a consumer as (partition, offset, key, value)."""
        rows = (line.split("\t") for line in self.output.read_text().split("\n")[:-1])
        return [(int(partition), int(offset), key, value) for partition, offset, key, value in rows]


class Feeder(threading.Thread):
    """Keeps a producer busy, so that a kill finds a call in flight."""

    def __init__(self, producer):
        super().__init__(daemon=True)
        self.producer, self.sent, self.done = producer, [], threading.Event()
        self.start()

    def run(self):
        records = ((key, f"{self.producer.name}/{number}") for number, key in enumerate(itertools.cycle(KEYS)))
        with contextlib.suppress(BrokenPipeError), self.producer.process.stdin as lines:
            while not self.done.wait(0.005):
                chunk = list(itertools.islice(records, 100))
                lines.write("".join(f"{key}:{value}\n" for key, value in chunk).encode())
                self.sent += chunk


def run(produce, consume):
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(contextlib.closing(Cluster(os.environ["QUIPU"])))
        cluster.new_topic(TOPIC, PARTITIONS)
        producers, consumers = [], []

        def start(programs, name, command, *arguments):
            # The programs begin at different nodes.
            addresses = collections.deque(cluster.grpc.split(","))
            addresses.rotate(len(programs))
            command = [*command, ",".join(addresses), TOPIC, *arguments]
            programs.append(Program(stack, cluster, f"{name}-{len(programs)}", command))
            return programs[-1]

        def wait_for(condition, what):
            def checked():
                for program in producers + consumers:
                    program.check()
                return condition()

            return eventually(checked, what, TIMEOUT)

        def wait_for_progress():
            running = [it for it in consumers if it.process.poll() is None]
            sizes = {it: it.output.stat().st_size + 20_000 for it in running}
            wait_for(lambda: all(it.output.stat().st_size > sizes[it] for it in running), "a consumer is stuck")

        feeders = [Feeder(start(producers, "producer", produce)) for _ in range(2)]
        for _ in range(2):
            start(consumers, "consumer", consume, GROUP)
        wait_for_progress()

        # The coordinator goes first. Then each node goes once, which hits each program's node.
        coordinator = wait_for(lambda: cluster.committed(GROUP)[1], "the group has no coordinator")
        leaders_killed = 0
        for turn, victim in enumerate([coordinator, *cluster.nodes]):
            leaders_killed += list(cluster.leaders(TOPIC).values()).count(victim)
            cluster.kill(victim)
            # The members change during a failover.
            if turn == 1:
                start(consumers, "consumer", consume, GROUP)
            if turn == 2:
                consumers[0].stop()
            wait_for_progress()
            cluster.wait_until_healthy()

        for feeder in feeders:
            feeder.done.set()
            feeder.join(TIMEOUT)
            feeder.producer.wait()
        sent = [record for feeder in feeders for record in feeder.sent]
        stored = cluster.records(TOPIC)
        wait_for(lambda: cluster.committed(GROUP)[0] >= len(stored), "the group has not committed all records")
        for consumer in consumers:
            consumer.stop()
        received = [row for consumer in consumers for row in consumer.rows()]
        repetitions = sum(program.repetitions() for program in producers + consumers)
        print(
            f"{len(sent)} records sent, {len(stored)} stored, {len(received)} received;",
            f"{leaders_killed} leaders killed, {repetitions} calls repeated",
        )
        assert leaders_killed >= PARTITIONS and repetitions > 0, "the kills have missed the programs"
        compare("the topic", [value for _, value in sent], [value for _, _, value in stored])
        compare("the group", sent, [(key, value) for _, _, key, value in received])
        check_order(received)
        check_partitions(cluster, received)


def compare(where, expected, actual):
    expected, actual = collections.Counter(expected), collections.Counter(actual)
    lost, doubled = expected - actual, actual - expected
    assert not lost and not doubled, f"{where} lacks {lost.total()} records, and has {doubled.total()} too many"


def check_order(rows):
    """The records of one producer have their order in each partition."""
    last = {}
    for partition, offset, _, value in sorted(rows):
        producer, number = value.split("/")
        assert int(number) > last.get((partition, producer), -1), f"offset {offset} of {partition} is out of order"
        last[partition, producer] = int(number)


def check_partitions(cluster, rows):
    """The command line sends each key to the same partition."""
    cluster.new_topic("keys", PARTITIONS)
    lines = "".join(f"{key}:{key}\n" for key in KEYS)
    cluster.quipu("produce", "keys", "--key-separator", ":", lines=lines).check_returncode()
    expected = {(partition, key) for partition, _, key in cluster.records("keys")}
    assert {(partition, key) for partition, _, key, _ in rows} == expected, "the command line selects other partitions"

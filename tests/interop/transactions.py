"""Tests the transactions of a client.

A driver translates commands into calls of its client. It reads one command per line, and responds
with `ok [VALUE…]` or `error TEXT`. $NAME is its transactional id, its group and the topic that it
consumes. $TIMEOUT_MS is the transaction timeout. The commands are:

  init, begin, commit, abort
  send TOPIC PARTITION VALUE  waits for the acknowledgement
  subscribe                   joins the group with `read_committed`
  poll                        responds with the values that arrive within a short time
  offset OFFSET               adds the group's offset in partition 0 to the transaction
"""

import contextlib
import queue
import re
import subprocess
import threading

from nodes import eventually
from programs import HERE, SMALL_JVM
from tools import name, require

TIMEOUT = 90
PARTITIONS = 3
# sarama has no text for PRODUCER_FENCED and prints its code.
FENCED = re.compile("fenced|epoch|code = 90", re.IGNORECASE)

# Each function receives the command of the client's main test program.
DRIVERS = {
    "kafka-python": lambda main: [main[0], HERE / "python/kafka_python_driver.py"],
    "confluent-kafka": lambda main: [main[0], HERE / "python/confluent_driver.py"],
    "aiokafka": lambda main: [main[0], HERE / "python/aio_driver.py"],
    "franz-go": lambda main: [*main, "driver"],
    "sarama": lambda main: [*main, "driver"],
    "kafkajs": lambda main: [main[0], main[1].with_name("driver.js")],
    "kafka-clients (Java)": lambda main: [*SMALL_JVM, *main[1:-1], "Driver"],
}


class Driver:
    """A running driver."""

    def __init__(self, command, environment):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(command, env=environment, text=True, **pipes)
        self.responses = queue.Queue()
        threading.Thread(target=self.listen, daemon=True).start()

    def listen(self):
        for line in self.process.stdout:
            self.responses.put(line.split())
        self.responses.put(["the driver has ended"])

    def attempt(self, command):
        """Returns the words of the response."""
        print(command, file=self.process.stdin, flush=True)
        try:
            return self.responses.get(timeout=TIMEOUT)
        except queue.Empty:
            raise AssertionError(f"{command}: no response") from None

    def __call__(self, *commands):
        """Runs commands that must succeed. Returns all values of their responses."""
        values = []
        for command in commands:
            result, *words = self.attempt(command)
            require(result == "ok", " ".join([command.split()[0] + ":", result, *words])[:200])
            values += words
        return values

    def require_fenced(self, command):
        response = " ".join(self.attempt(command))
        require(FENCED.search(response), f"the producer is not fenced: {response}"[:200])

    def require_received(self, *wanted):
        received = []

        def has_enough():
            received.extend(self("poll"))
            return len(received) >= len(wanted)

        eventually(has_enough, f"the consumer did not receive {wanted}", TIMEOUT)
        received += self("poll")
        require(received == list(wanted), f"the consumer received {received} instead of {wanted}")

    def close(self):
        self.process.kill()
        self.process.wait()


class Scenario(contextlib.ExitStack):
    """A new topic, and drivers that have its name as their transactional id."""

    def __init__(self, cluster, command, environment):
        super().__init__()
        self.cluster, self.command, self.environment = cluster, command, environment
        self.name = name("txn")
        cluster.new_topic(self.name, PARTITIONS)

    def driver(self, *commands, timeout_ms=600_000):
        environment = {**self.environment, "NAME": self.name, "TIMEOUT_MS": str(timeout_ms)}
        driver = self.enter_context(contextlib.closing(Driver(self.command, environment)))
        driver(*commands)
        return driver

    def send(self, value, partition=0):
        return f"send {self.name} {partition} {value}"

    def send_to_all(self, value):
        return [self.send(value, partition) for partition in range(PARTITIONS)]

    def produce(self, value):
        """Writes to partition 0 without a transaction."""
        done = self.cluster.quipu("produce", self.name, "--partition", "0", lines=f"{value}\n")
        require(done.returncode == 0, done.stderr)

    def require_values(self, wanted, *flags, topic=None):
        """Waits for these values, ordered by partition. Markers follow the response to a commit."""

        def values():
            return [value for _, _, value in sorted(self.cluster.records(topic or self.name, "--skip-open-transactions", *flags))]

        eventually(lambda: len(values()) >= len(wanted), f"the topic lacks some of {wanted}", TIMEOUT)
        found = values()
        require(found == wanted, f"the topic has {found} instead of {wanted}")


def commit(test):
    producer = test.driver("init", "begin", *test.send_to_all("a"))
    test.require_values([])
    producer("commit", "begin", *test.send_to_all("b"), "commit")
    test.require_values(["a", "b"] * PARTITIONS)


def abort(test):
    test.driver("init", "begin", *test.send_to_all("a"), "abort", "begin", *test.send_to_all("b"), "commit")
    test.require_values(["b"] * PARTITIONS)
    test.require_values(["a", "b"] * PARTITIONS, "--isolation", "uncommitted")


def read_committed(test):
    producer = test.driver("init")
    for value, end in [("a", "commit"), ("b", "abort"), ("c", "commit")]:
        producer("begin", test.send(value), end)
    producer("begin", test.send("d"))
    test.produce("e")
    consumer = test.driver("subscribe")
    consumer.require_received("a", "c")
    producer("commit", "begin", test.send("f"), "abort", "begin", test.send("g"), "commit")
    consumer.require_received("d", "e", "g")


def offsets(test):
    output = name("output")
    test.cluster.new_topic(output, 1)
    copier = test.driver("init", "subscribe")

    def committed():
        return test.cluster.committed(test.name)[0]

    def copy(value, offset):
        test.produce(value)
        copier.require_received(value)
        copier("begin", f"send {output} 0 {value}", f"offset {offset + 1}")
        require(committed() == offset, "the offset is visible before the commit")

    copy("a", 0)
    copier("commit")
    eventually(lambda: committed() == 1, "the offset is not committed", TIMEOUT)
    copy("b", 1)
    copier("abort", "begin", f"send {output} 0 c", "commit")
    test.require_values(["a", "c"], topic=output)
    require(committed() == 1, "the aborted offset is committed")


def fencing(test):
    old = test.driver("init", "begin", test.send("old"))
    new = test.driver("init", "begin", test.send("new"))
    old.require_fenced("commit")
    new("commit")
    test.require_values(["new"])


def timeout(test):
    producer = test.driver("init", "begin", test.send("late"), timeout_ms=10_000)
    test.produce("blocked")
    test.require_values(["blocked"])
    require(producer.attempt("commit")[0] == "error", "the commit did not fail")
    test.driver("init", "begin", test.send("next"), "commit")
    test.require_values(["blocked", "next"])


def coordinator_killed(test):
    producer = test.driver("init", "begin", *test.send_to_all("a"))
    described = eventually(lambda: test.cluster.query_json("txn", "describe", test.name), "the id is unknown", TIMEOUT)
    test.cluster.kill(described["coordinator"])
    producer("commit", "begin", *test.send_to_all("b"), "abort", "begin", *test.send_to_all("c"), "commit")
    test.require_values(["a", "c"] * PARTITIONS)


ONE_NODE = {
    "commit": commit,
    "abort": abort,
    "read committed": read_committed,
    "offsets in a transaction": offsets,
    "fencing": fencing,
    "timeout": timeout,
}
THREE_NODES = {"coordinator killed": coordinator_killed}
FEATURES = [*ONE_NODE, *THREE_NODES]


def run(scenarios, cluster, command, environment):
    """Returns the result of each scenario. `command` starts a driver."""
    results = {}
    for feature, scenario in scenarios.items():
        try:
            cluster.wait_until_healthy()
            with Scenario(cluster, command, environment) as test:
                scenario(test)
            results[feature] = ("ok", "")
        except (AssertionError, BrokenPipeError, subprocess.SubprocessError) as error:
            results[feature] = ("fail", " ".join(str(error).split())[:200])
    return results

"""Tests a client while the node that it uses is killed and restarted.

The client runs until its standard input is closed. `produce TOPIC` prints `acked VALUE` for each
acknowledged record. `consume GROUP TOPIC` prints `read PARTITION OFFSET` for each record and
commits the offsets.
"""

import os
import subprocess
import threading
import time

from nodes import eventually

TIMEOUT = 90
FEATURES = ["leader killed while producing", "coordinator killed while consuming"]


class ClientProcess:
    """A running client."""

    def __init__(self, command, environment, *arguments):
        self.process = subprocess.Popen(
            [*command, *arguments], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.reported = []
        threading.Thread(target=self.listen, daemon=True).start()

    def listen(self):
        for line in self.process.stdout:
            words = line.split()
            if words and words[0] in ("acked", "read"):
                self.reported.append(tuple(words[1:]))

    def wait_for_reports(self, more, what):
        """Waits until the client has printed this number of further lines."""
        wanted = len(self.reported) + more

        def has_reported():
            if self.process.poll() is not None:
                raise AssertionError(f"the client ended with {self.process.returncode}")
            return len(self.reported) >= wanted

        eventually(has_reported, f"{what}: {len(self.reported)} of {wanted}", TIMEOUT)

    def stop(self):
        self.process.stdin.close()
        self.process.wait(TIMEOUT)

    def kill(self):
        self.process.kill()
        self.process.wait()


class Writer:
    """Writes several hundred lines per second over gRPC until it is stopped. `line` returns the line
    with a number."""

    def __init__(self, cluster, topic, line=str):
        self.line = line
        command = [cluster.binary, "produce", topic, "--broker", cluster.grpc, *cluster.client_flags]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True)
        self.ends = threading.Event()
        self.thread = threading.Thread(target=self.write, daemon=True)
        self.thread.start()

    def write(self):
        number = 0
        with self.process.stdin as lines:
            while not self.ends.is_set():
                lines.write(f"{self.line(number)}\n")
                lines.flush()
                number += 1
                time.sleep(0.005)

    def stop(self):
        self.ends.set()
        self.thread.join()
        if self.process.wait(TIMEOUT) != 0:
            raise AssertionError("some records could not be written")


def leader_killed(cluster, command, environment, idempotent):
    topic = f"killed-{os.getpid()}-{time.time_ns()}"
    cluster.new_topic(topic, 1)
    producer = ClientProcess(command, environment, "produce", topic)
    try:
        producer.wait_for_reports(200, "the client did not start")
        leader = cluster.leaders(topic)[0]
        cluster.kill(leader)
        producer.wait_for_reports(600, "the client did not resume with the new leader")
        cluster.restart_node(leader)
        producer.wait_for_reports(200, "the client made no progress after the node restarted")
        producer.stop()
    finally:
        producer.kill()
    acked = {value for (value,) in producer.reported}
    in_log = [value for _, _, value in cluster.records(topic)]
    lost = acked - set(in_log)
    if lost:
        raise AssertionError(f"{len(lost)} acknowledged records are lost, for example {sorted(lost)[0]}")
    twice = len(in_log) - len(set(in_log))
    if idempotent and twice:
        raise AssertionError(f"{twice} records of {len(in_log)} are in the log twice")


def coordinator_killed(cluster, command, environment):
    topic = f"killed-{os.getpid()}-{time.time_ns()}"
    group = f"g-{topic}"
    cluster.new_topic(topic, 3)
    writer = Writer(cluster, topic)
    consumer = ClientProcess(command, environment, "consume", group, topic)
    try:
        consumer.wait_for_reports(200, "the client did not start")
        eventually(lambda: cluster.committed(group)[0], "nothing was committed", TIMEOUT)
        before, coordinator = cluster.committed(group)
        cluster.kill(coordinator)
        consumer.wait_for_reports(600, "the client did not resume with the new coordinator")
        more = lambda: cluster.committed(group)[0] > before  # noqa: E731
        eventually(more, "nothing is committed with another coordinator", TIMEOUT)
        cluster.restart_node(coordinator)
        consumer.wait_for_reports(200, "the client made no progress after the node restarted")
        writer.stop()
        wanted = {(str(partition), str(offset)) for partition, offset, _ in cluster.records(topic)}
        eventually(lambda: wanted <= set(consumer.reported), "not every record was read", TIMEOUT)
        eventually(lambda: cluster.committed(group)[0] == len(wanted), "some offsets were not committed", TIMEOUT)
        consumer.stop()
    finally:
        writer.ends.set()
        consumer.kill()


def run(cluster, command, environment, idempotent):
    """Runs both scenarios and returns their results."""
    scenarios = [
        lambda: leader_killed(cluster, command, environment, idempotent),
        lambda: coordinator_killed(cluster, command, environment),
    ]
    results = {}
    for feature, scenario in zip(FEATURES, scenarios):
        try:
            cluster.wait_until_healthy()
            scenario()
            results[feature] = ("ok", "")
        except (AssertionError, subprocess.SubprocessError) as error:
            results[feature] = ("fail", " ".join(str(error).split())[:200])
    return results

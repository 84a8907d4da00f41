"""Three nodes under load lose all disks at once. New nodes restore them from the bucket."""

import collections
import contextlib
import dataclasses
import datetime
import itertools
import math
import re
import threading
import time

import clients
from checks import check, require
from clients import require_same
from confluent_kafka import KafkaException
from nodes import eventually
from stage import WAIT

PARTITIONS = 2
TOPICS = ["events", "payments", "jobs"]
POINT_SECONDS = 4
CALL_SECONDS = 2
PAUSE_SECONDS = 0.1
MAX_WAITING_RECORDS = 100


@dataclasses.dataclass
class Sent:
    value: bytes
    offset: int | None = None
    # The time from which each restore point must have the record.
    stable_at: float = math.inf
    is_aborted: bool = False


class Stopped(Exception):
    pass


class Load:
    """The clients, and the history that they have seen."""

    def __init__(self, cluster):
        self.cluster, self.stop = cluster, threading.Event()
        self.sent = {(topic, partition): [] for topic in TOPICS for partition in range(PARTITIONS)}
        # The times and the offsets of the acknowledged commits of each partition.
        self.commits = collections.defaultdict(list)
        self.transactions, self.errors = 0, []
        # A client can wait for a lost node without end, so only the producers are joined.
        self.threads = [threading.Thread(target=self.work, args=[it], daemon=True) for it in [self.produce, self.transact, self.consume]]
        for thread in self.threads:
            thread.start()

    def work(self, client):
        try:
            with contextlib.suppress(Stopped):
                client()
        except Exception as error:
            self.errors.append(f"{client.__name__}: {error!r}")

    def end(self):
        self.stop.set()
        for thread in self.threads[:2]:
            thread.join(WAIT)

    def send(self, writer, topic, partition):
        history = self.sent[topic, partition]
        sent = Sent(clients.value(f"{topic} {partition} {len(history)}"))
        history.append(sent)

        def note(error, record):
            if not error:
                sent.offset = record.offset()
                if topic != "payments":
                    sent.stable_at = time.time()

        writer.produce(topic, sent.value, partition=partition, on_delivery=note)
        return sent

    def produce(self):
        writer = clients.producer(self.cluster)
        while not self.stop.wait(PAUSE_SECONDS):
            if len(writer) < MAX_WAITING_RECORDS:
                for partition, topic in itertools.product(range(PARTITIONS), ["events"] * 16 + ["jobs"]):
                    self.send(writer, topic, partition)
            writer.poll(0)
        writer.flush(0.5)

    def persist(self, call):
        """Repeats a call until it succeeds. `flush` returns the number of waiting records."""
        while not self.stop.is_set():
            try:
                if not call(CALL_SECONDS):
                    return
            except KafkaException as error:
                if not error.args[0].retriable():
                    raise
        raise Stopped

    def transact(self):
        writer, previous = clients.producer(self.cluster, {"transactional.id": "payments"}), []
        self.persist(writer.init_transactions)
        while not self.stop.wait(PAUSE_SECONDS):
            writer.begin_transaction()
            records = [self.send(writer, "payments", partition) for partition in range(PARTITIONS) for _ in range(60)]
            self.persist(writer.flush)
            # A commit returns before its markers are stored. The next transaction waits for them.
            for sent in previous:
                sent.stable_at = time.time()
            previous, is_aborted = records, self.transactions % 4 == 3
            for sent in records:
                sent.is_aborted = is_aborted
            self.persist(writer.abort_transaction if is_aborted else writer.commit_transaction)
            self.transactions += 1

    def consume(self):
        def note(error, partitions):
            for it in partitions:
                if not error and not it.error and it.offset >= 0:
                    self.commits[it.partition].append((time.time(), it.offset))

        settings = {"auto.offset.reset": "earliest", "enable.auto.commit": True, "auto.commit.interval.ms": 200, "session.timeout.ms": 10_000, "on_commit": note}
        with clients.consumer(self.cluster, "billing", settings) as reader:
            reader.subscribe(["events"])
            while not self.stop.is_set():
                reader.consume(1000, 0.05)


def seconds(text):
    return datetime.datetime.fromisoformat(text).timestamp()


def wait_for_progress(cluster, load):
    """Waits for more transactions and commits, and for a complete restore point after them."""

    def has_progress():
        require(not load.errors, load.errors)
        return load.transactions > transactions + 5 and all(load.commits[it] and load.commits[it][-1][0] > start for it in range(PARTITIONS))

    def has_point():
        points = cluster.status().get("points")
        return points and seconds(points[-1]["time"]) > start and not points[-1]["partitions_behind"]

    start, transactions = time.time(), load.transactions
    eventually(has_progress, "the clients make no progress", WAIT)
    start = time.time()
    eventually(has_point, "there is no new restore point", WAIT, 0.3)


def start_coordinators(cluster):
    """The elections of their many partitions would overload a small machine beside the clients."""
    clients.committed(cluster, "events", "billing")
    cluster.wait_until_healthy()
    clients.producer(cluster, {"transactional.id": "payments"}).init_transactions(WAIT)
    cluster.wait_until_healthy()
    cluster.save()


def destroy_under_load(stage):
    """Returns the load, the time of the loss, and the values that the worker has printed."""
    old = stage.new_cluster("old", 3)
    old.configure(f"quipu.restore.interval.ms={POINT_SECONDS * 1000}")
    old.create("events", PARTITIONS)
    old.create("payments", PARTITIONS)
    old.create("jobs", PARTITIONS, settings=[])
    old.ok("queue", "create", "jobs")
    start_coordinators(old)
    worker = stage.start("worker", stage.binary, "queue", "receive", "jobs", "--follow", "--format=raw", "--broker", old.grpc)
    load = Load(old)
    try:
        wait_for_progress(old, load)
        leader = old.leaders("events")[0]
        old.kill(leader)
        wait_for_progress(old, load)
        old.restart_node(leader)
        for topic in ["events", "payments"]:
            old.wait_for_eviction(topic, 1)
        wait_for_progress(old, load)
        time.sleep(POINT_SECONDS / 2)
        require(worker.poll() is None, stage.log(worker))
        lost_at = time.time()
        old.erase()
    finally:
        worker.kill()
        load.end()
    return load, lost_at, (stage.directory / "worker.out").read_bytes().splitlines()


def require_prefix(found, history, point, what):
    """A restored record can lack its acknowledgement, which the loss of the nodes has overtaken."""
    expected = [(offset if sent.offset is None else sent.offset, sent.value) for (offset, _), sent in zip(found, history, strict=False)]
    require_same(found, expected, what)
    needed = sum(sent.stable_at < point for sent in history)
    require(0 < needed <= len(found), f"{what}: {len(found)} are restored, but {needed} were acknowledged before the point")


def run(stage):
    load, lost_at, processed = destroy_under_load(stage)
    new = stage.new_cluster("new", 3, url=None)
    point = seconds(re.search(r"restore point of (\S+)", new.take_over())[1])
    logs = {key: clients.read(new, *key, isolation="read_uncommitted") for key in load.sent}

    with check("each partition is a prefix of its history with the same offsets, and has all records from before the point"):
        for key, history in load.sent.items():
            require_prefix(logs[key], history, point, f"records of {key}")
    with check("read_committed returns a prefix of the committed transactions"):
        for key in itertools.product(["payments"], range(PARTITIONS)):
            committed = [sent for sent in load.sent[key] if not sent.is_aborted]
            require_prefix(clients.read(new, *key), committed, point, f"committed records of {key}")
    with check("the group's offsets are neither older than the point nor ahead of their logs"):
        for it in clients.committed(new, "events", "billing", PARTITIONS):
            oldest = max(offset for at, offset in load.commits[it.partition] if at < point)
            end = len(logs["events", it.partition])
            require(oldest <= it.offset <= end, f"{it} is not within {oldest} and {end}")
    with check("each partition continues at its end, also for the same transactional id"):
        writer, transactional = clients.producer(new), clients.producer(new, {"transactional.id": "payments"})
        transactional.init_transactions(WAIT)
        transactional.begin_transaction()
        visible = {key: clients.read(new, *key) for key in logs}
        for topic, partition in logs:
            end = new.partitions(topic)[partition]["high_watermark"]
            written = clients.write(transactional if topic == "payments" else writer, topic, [f"new {partition}"], partition)
            require(written[0][0] == end, f"partition {partition} of {topic} ended at {end}, and continues with {written}")
            visible[topic, partition] += written
        transactional.commit_transaction(WAIT)
    # A restored partition can end with an aborted transaction that has no marker, and a new
    # producer can have its id.
    with check("a transaction that was open in the point stays hidden, and hides no later one"):
        for key, expected in visible.items():
            eventually(lambda key=key, expected=expected: clients.read(new, *key) == expected, f"{key} has other records", WAIT)
    with check("the queue delivers each unfinished message and each new one, and does not start again"):
        restored = {value for partition in range(PARTITIONS) for _, value in logs["jobs", partition]}
        missing = restored - set(processed) | {clients.value(f"new {it}") for it in range(PARTITIONS)}
        delivered = set()

        def has_all():
            delivered.update(new.ok("queue", "receive", "jobs", "--format=raw").encode().splitlines())
            return missing <= delivered

        eventually(has_all, "messages of the queue are lost", WAIT)
        require(processed[0] not in delivered, "the queue has delivered its first message again")
    with check("the new cluster takes restore points, and all objects are intact"):
        new.save()
        new.ok("remote", "verify", "--all-bytes")

    lost = [sent.stable_at for key, history in load.sent.items() for sent in history[len(logs[key]) :] if sent.stable_at < math.inf]
    span = max(lost_at - min(lost, default=lost_at), 0)
    print(f"lost: {span:.1f} s of records with a restore point every {POINT_SECONDS} s; {len(lost)} records lost, {sum(map(len, logs.values()))} restored")

"""A tiered topic and restore points, in a bucket that is a directory."""

import itertools
import json
import threading

from load.cli import Commands, check
from node import Node

SEGMENT_BYTES = 4096
# Older points expire during the test, so both releases also delete objects.
WINDOW_MS = 60_000


def bucket_of(cluster):
    return cluster.directory / "bucket"


class Tiered(Commands):
    """A record counts as read only once no running node has it on its disk."""

    name = "tiered"
    sending = "produce"
    is_sending = True

    def create(self):
        old = self.cluster.old
        bucket_of(self.cluster).mkdir()
        for it in (f"bucket.url={bucket_of(self.cluster)}", f"restore.window.ms={WINDOW_MS}"):
            self.cluster.ok(old, f"cluster config --set quipu.{it}")
        settings = ["remote.storage.enable=true", "local.retention.bytes=1"]
        settings.append(f"segment.bytes={SEGMENT_BYTES}")
        options = " ".join(f"--config {it}" for it in settings)
        self.cluster.ok(old, f"topic create {self.name} --partitions 1 {options}")
        self.id = json.loads(self.cluster.ok(old, f"topic describe {self.name} --json"))["id"]

    def value(self, number):
        """Each command fills a segment."""
        return f"{number:0{SEGMENT_BYTES // 4}}"

    def first_local_offset(self):
        running = [it for it in self.cluster.nodes.values() if it.process.returncode is None]
        pattern = f"topics/{self.id}/0/*-*.log"
        segments = [file for it in running for file in it.data.glob(pattern)]
        return min((int(it.name.split("-")[0]) for it in segments), default=0)

    def flush(self):
        # The last segment stays on the disks.
        self.is_sending = False

    def receive(self):
        end = self.first_local_offset() if self.is_sending else float("inf")
        acknowledged, records = self.account.acknowledged.copy(), self.records()
        self.account.check_stored([int(it["value"]) for it in records], expected=acknowledged)
        evicted = [int(it["value"]) for it in records if it["offset"] < end]
        self.account.read(it for it in evicted if it not in self.account.reads)


class Points(Commands):
    """Each number is a complete restore point. To read it, the client restores the tiered topic,
    which must have all records that were acknowledged before the point."""

    name = "points"
    interval = 2

    def __init__(self, cluster, tiered):
        super().__init__(cluster)
        self.tiered = tiered
        self.contents = {}
        self.copies = (f"restored-{it}" for it in itertools.count())
        # A copy that is being restored or deleted would make a point incomplete.
        self.turn = threading.Lock()

    def create(self):
        """The tiered topic has set the bucket."""

    def command(self, binary, command):
        return check(self.cluster.run(binary, command)).stdout

    def send(self):
        number = self.account.next_number()
        self.contents[number] = self.tiered.account.acknowledged.copy()
        with self.turn:
            self.command(next(self.senders), "remote save")
        self.account.acknowledge([number])

    def receive(self):
        if not (points := self.account.unread()):
            return
        binary, copy = next(self.readers), next(self.copies)
        with self.turn:
            self.command(binary, f"topic restore {self.tiered.name} --as {copy}")
            values = self.command(binary, f"consume {copy} --format raw").split()
            self.account.check_stored(map(int, values), expected=self.contents[points[-1]])
            self.account.read(points)
            self.command(binary, f"topic delete {copy} --yes")

    def audit(self):
        """The other clients have stopped, so an empty node must restore exactly their records."""
        new, empty = self.cluster.new, Node(self.cluster.directory / "restored")
        self.cluster.ok(new, "remote save")
        self.cluster.ok(new, "remote verify --all-bytes")
        try:
            empty.start(new, "dev")
            empty.wait_healthy(new)
            empty.ok(new, f"cluster restore --from {bucket_of(self.cluster)}")
            empty.ok(new, "remote verify --all-bytes")
            for topic in (self.tiered.name, "t", "kafka", "group"):
                read = f"consume {topic} --format json"
                had, has = (sorted(it.ok(new, read).splitlines()) for it in (self.cluster, empty))
                differing = sorted(set(had) ^ set(has))[:3]
                self.account.expect(had and had == has, f"{topic} differs in {differing}")
        finally:
            empty.kill()

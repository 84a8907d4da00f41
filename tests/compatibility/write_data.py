#!/usr/bin/env python3
"""Writes the archives data/RELEASE-*.tar.gz with a release's binary.

Usage: tests/compatibility/write_data.py RELEASE BINARY [node|bucket|cluster]…

An archive contains data directories, and the steps that check them. tests/e2e/tests/compatibility/
steps.rs describes the steps. They must hold at any later date, so no topic has a retention time,
and no step depends on a lock or a transaction being open.
"""

import itertools
import json
import shutil
import subprocess
import sys
import tempfile
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import kafka_requests as kafka
from archived_cluster import ArchivedCluster, write_lag, write_membership, write_replicated_topics
from exports import write_export, write_iceberg_table, write_typed_exports
from fronts import (
    write_amqp,
    write_expiring_streams,
    write_late_signature,
    write_long_name,
    write_queue_on_log,
    write_redis,
    write_signed_queue,
    write_unacknowledged,
    write_unsigned_queue,
)
from keyspace import write_keyspace, write_large_value, write_rewritten_keyspace, write_unsent_pop
from mirrors import expect_paused_mirror, write_mirrors
from node import Node, run, until
from queues import (
    write_backlog,
    write_due_record,
    write_one_time_schedules,
    write_queues,
    write_share_group,
)
from registry import expect_next_id, write_lax_schema, write_schemas
from steps import json_step, kafka_step, lines, refused_step, text_step, words

FOREVER = 2**63 - 1
# The metadata has the absolute path of the bucket. This one is valid wherever the archive is
# unpacked, if the node runs in that directory.
BUCKET = "/proc/self/cwd/bucket"
BUCKET_KEY = ["--bucket-key-file", "bucket.key"]
ADMIN = "--certs-dir data/certs/users/admin"
ADA = "--tls-ca data/certs/ca.crt --user ada --password-file ada.password"


class Writer:
    def __init__(self, binary, directory, is_killed):
        self.binary = binary
        self.is_killed = is_killed
        self.directory = directory
        self.node = Node(directory / "data")
        self.checks = {"stored": [], "writes": [], "written": [], "secure": [], "options": []}
        # These stay open until the node has ended.
        self.connections = []
        self.commands = self.ok("--help").split()
        # The feature levels 9 and 10 came with the same release as this command.
        self.has_level_10 = self.run("cluster release --help").returncode == 0
        self.has_level_11 = "mirror" in self.commands
        self.has_level_12 = self.run("mirror fetch-late --help").returncode == 0

    @contextmanager
    def other_cluster(self, kafka_address):
        """A running node whose data is not part of the archive."""
        with tempfile.TemporaryDirectory() as name:
            other = Writer(self.binary, Path(name), is_killed=True)
            other.node.kafka = kafka_address
            try:
                other.start()
                yield other
            finally:
                other.node.kill()

    def run(self, command, text=""):
        return run(self.binary, self.node.grpc, words(command), text, self.directory)

    def ok(self, command, text=""):
        done = self.run(command, text)
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    def start(self, *arguments, login=""):
        options = self.checks["options"]
        self.node.start(self.binary, "dev", *arguments, *options, directory=self.directory)
        until("the start", lambda: self.run(f"cluster status {login}").returncode == 0)

    def create(self, topic, options=""):
        self.ok(f"topic create {topic} --config retention.ms=-1 {options}")

    def stays(self, step):
        self.checks["stored"].append(step)
        self.checks["written"].append(step)

    def changes(self, before, write, after):
        self.checks["stored"].append(before)
        self.checks["writes"] += write
        self.checks["written"].append(after)

    def recorded(self, command):
        """A step that expects the JSON that this release prints."""
        return json_step(command, *map(json.loads, self.ok(command).splitlines()))

    def holds(self, topic, values, partition=0):
        """Expects these values with all their fields, and appends another one."""
        command = f"consume {topic} --partition {partition} --format json"
        before = self.recorded(command)
        assert [it["value"] for it in before["output"]] == values, (topic, before)
        new = {"offset": before["output"][-1]["offset"] + 1, "key": "new", "value": "record"}
        produce = f"produce {topic} --partition {partition} --key-separator :"
        after = json_step(command, *before["output"], new)
        self.changes(before, [text_step(produce, text="new:record\n")], after)

    def metric(self, name):
        with urllib.request.urlopen(f"http://{self.node.http}/metrics", timeout=60) as response:
            rows = [it.split() for it in response.read().decode().splitlines()]
        [value] = [it[1] for it in rows if it[0] == name]
        return float(value)

    def send(self, request):
        return kafka.exchange(self.node.kafka, request)

    def sqs(self, action, queue, **body):
        url = f"http://{self.node.sqs}/"
        if action == "CreateQueue":
            body["QueueName"] = queue
        else:
            body["QueueUrl"] = f"{url}000000000000/{queue}"
        headers = {
            "Content-Type": "application/x-amz-json-1.0",
            "X-Amz-Target": f"AmazonSQS.{action}",
        }
        request = urllib.request.Request(url, json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)


def write_segments(writer):
    """Sealed, compacted and truncated segments."""
    values = [f"{number:04}" * 60 for number in range(100)]
    for topic in ("sealed", "truncated"):
        writer.create(topic, "--config segment.bytes=4096")
        writer.ok(f"produce {topic} --batch-bytes 1KiB", lines(values))
    writer.ok("topic delete-records truncated --partition 0 --before 33")
    writer.holds("sealed", values)

    settings = {
        "cleanup.policy": "compact",
        "segment.bytes": 4096,
        "min.cleanable.dirty.ratio": 0.01,
        "delete.retention.ms": FOREVER,
    }
    writer.create("compacted", " ".join(f"--config {k}={v}" for k, v in settings.items()))
    writer.ok("produce compacted --key-separator :", "deleted:x\n")
    writer.send(kafka.produce("compacted", kafka.record(b"deleted", None)))
    records = lines(f"k{n % 7}:{value}" for n, value in enumerate(values))
    writer.ok("produce compacted --key-separator : --batch-bytes 1KiB", records)
    until("compaction", lambda: writer.ok("consume compacted --format json").count("\n") < 40)
    # Later compactions would change the expected records.
    writer.ok(f"topic alter compacted --config min.compaction.lag.ms={FOREVER}")
    return values


def write_topics(writer, values):
    writer.ok("topic delete-records truncated --partition 0 --before 50")
    writer.holds("truncated", values[50:])
    compacted = writer.recorded("consume compacted --format json")["output"]
    latest = {record["key"]: record["value"] for record in compacted}
    assert latest == {"deleted": None} | {f"k{n % 7}": it for n, it in enumerate(values)}
    writer.holds("compacted", [record["value"] for record in compacted])

    writer.create("plain", "--partitions 2 --config max.message.bytes=50000")
    writer.ok("produce plain --partition 0", "first\n")
    for record in [
        kafka.record(b"k", b"v", [(b"text", "é".encode()), (b"empty", None)]),
        kafka.record(b"\xff", b""),
        kafka.record(b"tombstone", None),
    ]:
        writer.send(kafka.produce("plain", record))
    writer.holds("plain", ["first", "v", "", None])
    writer.ok("topic alter plain --partitions 3 --config segment.ms=86400000")
    writer.ok("produce plain --partition 2", "added\n")
    writer.holds("plain", ["added"], partition=2)

    writer.create("compressed", "--config message.timestamp.type=LogAppendTime")
    codecs = ["gzip", "snappy", "lz4", "zstd"]
    for codec in codecs:
        writer.ok(f"produce compressed --compression {codec}", lines([codec * 50] * 3))
    writer.holds("compressed", [codec * 50 for codec in codecs for _ in range(3)])

    writer.create("deleted")
    writer.ok("produce deleted", "gone\n")
    writer.ok("topic delete deleted")
    writer.stays({"kind": "refused", "arguments": ["consume", "deleted"], "error": "deleted"})

    for topic in ("plain", "compressed", "compacted", "sealed"):
        step = writer.recorded(f"topic describe {topic} --json")
        [described] = step["output"]
        writer.stays(step | {"output": [{name: described[name] for name in ("id", "config")}]})
    [status] = writer.recorded("cluster status --json")["output"]
    writer.stays(json_step("cluster status --json", {"cluster_id": status["cluster_id"]}))


def write_producer(writer, topic):
    """The node recognizes a repeated batch, and accepts the next one."""
    writer.create(topic)
    producer = until("a producer id", lambda: kafka.init_producer(writer.node.kafka))
    values = [f"sequence {n}" for n in range(3)]
    records = [kafka.record(None, value.encode()) for value in values]
    requests = [kafka.produce(topic, it, producer, n) for n, it in enumerate(records)]
    steps = [kafka_step(it, kafka.produced(topic, n)) for n, it in enumerate(requests)]
    for number in (0, 1):
        assert writer.send(requests[number]) == kafka.produced(topic, number)
        writer.stays(steps[number])
    before, after = (text_step(f"consume {topic}", lines(it)) for it in (values[:2], values))
    writer.changes(before, [steps[2]], after)


def write_groups(writer):
    writer.create("read")
    writer.ok("produce read", lines(range(10)))
    assert writer.ok("consume read --group native --count 4") == lines(range(4))

    def at(offset):
        return kafka_step(
            kafka.fetch_offset("native", "read"), kafka.fetched_offset("read", offset, "")
        )

    resume = text_step("consume read --group native --count 3", lines(range(4, 7)))
    writer.changes(at(4), [resume], at(7))
    commit = kafka.commit_offset("classic", "read", 9, "note")
    until("a commit", lambda: kafka.succeeds(writer.node.kafka, commit))
    fetch = kafka.fetch_offset("classic", "read")
    writer.stays(kafka_step(fetch, kafka.fetched_offset("read", 9, "note")))
    writer.ok("quota set billing --produce 10MiB --fetch 50MiB")
    writer.ok("quota set --default --fetch 1GiB")
    writer.stays(writer.recorded("quota list --json"))


def write_users(writer):
    (writer.directory / "ada.password").write_text("only for this test\n")
    writer.start("--secure", login=ADMIN)
    for topic in ("public", "private"):
        writer.create(topic, ADMIN)
        writer.ok(f"produce {topic} {ADMIN}", f"{topic}\n")
    for command in [
        "user create ada --role analysts --new-password-file ada.password",
        "user create shop",
        "user access-key shop",
        "acl allow Role:analysts --read --topic 'p*'",
        "acl deny ada --all --topic private",
        "acl allow shop --write --transactional-id 'shop-*'",
        "quota set --for-user ada --produce 10MiB",
    ]:
        writer.ok(f"{command} {ADMIN}")
    assert writer.ok(f"consume public {ADA}") == "public\n"
    writer.checks["secure"] += [
        writer.recorded(f"user list --json {ADMIN}"),
        writer.recorded(f"acl list --json {ADMIN}"),
        text_step(f"consume public {ADA}", "public\n"),
        refused_step(f"consume private {ADA}", "User:ada"),
    ]
    writer.node.stop()
    shutil.rmtree(writer.directory / "data/certs")


def write_transactions(writer):
    address = writer.node.kafka
    writer.create("ledger", "--config segment.bytes=4096")
    for name, commit in [("committed", True), ("aborted", False), ("open", None)]:
        producer = until(name, lambda name=name: kafka.init_producer(address, name))
        assert kafka.succeeds(address, kafka.add_partition(name, producer, "ledger"))
        # These batches fill more than one segment.
        record = kafka.record(None, name.encode())
        for sequence in range(60):
            writer.send(kafka.produce("ledger", record, producer, sequence, name))
        if commit is not None:
            assert kafka.succeeds(address, kafka.end_transaction(name, producer, commit))
    writer.ok("produce ledger", "later\n")
    everything = lines(["committed"] * 60 + ["aborted"] * 60 + ["open"] * 60 + ["later"])
    read_all = "consume ledger --isolation uncommitted"
    assert writer.ok(read_all) == everything
    assert writer.ok("consume ledger") == lines(["committed"] * 60)
    writer.stays(text_step(read_all, everything))
    writer.changes(
        json_step("txn describe committed --json", {"state": "COMMITTED"}),
        [{"kind": "attempt", "arguments": ["txn", "abort", "open", "--yes"]}],
        text_step("consume ledger", lines(["committed"] * 60 + ["later"])),
    )


def write_roles(writer):
    """The roles that the other parts lack, and a queue whose predecessor has left records."""
    writer.send(kafka.look_up("asked"))
    writer.sqs("CreateQueue", "mails")
    writer.ok("queue create reused")
    writer.ok("topic alter reused --config retention.ms=-1")
    writer.ok("queue send reused", "of the deleted queue\n")
    writer.ok("queue delete reused --yes")
    roles = {"asked": "unclaimed", "mails": "sqs-queue", "reused": "queue", "plain": "log"}
    for topic, role in roles.items():
        step = writer.recorded(f"topic describe {topic} --json")
        [described] = step["output"]
        assert described["role"] == role, described
        kept = {name: described[name] for name in ("id", "role", "owner", "config")}
        writer.stays(step | {"output": [kept]})
    writer.checks["writes"] += [
        text_step("queue create reused"),
        text_step("queue send reused", text="new\n"),
        text_step("queue receive reused --count 1 --wait 60s", "new\n"),
    ]


def write_operations(writer):
    """A throttle of Kafka's tools, a pinned placement and a released one."""
    writer.ok("cluster config --set node.1.leader.replication.throttled.rate=1000000")
    for partition in (0, 1):
        writer.ok(f"cluster reassign plain --partition {partition} --replicas 1")
    writer.ok("cluster release plain --partition 1")


def write_open_transaction(writer):
    """A restore point has the records behind an open transaction in unstable objects."""
    address, name = writer.node.kafka, "unfinished"
    writer.create("unstable")
    writer.ok("produce unstable", "before\n")
    producer = until(name, lambda: kafka.init_producer(address, name))
    assert kafka.succeeds(address, kafka.add_partition(name, producer, "unstable"))
    writer.send(kafka.produce("unstable", kafka.record(None, b"open"), producer, 0, name))
    writer.ok("produce unstable", "behind\n")
    writer.checks["writes"].append({"kind": "attempt", "arguments": words(f"txn abort {name} -y")})
    writer.checks["written"].append(text_step("consume unstable", "before\nbehind\n"))


def write_many_producers(writer):
    """Their table makes `raft-state` so large that a checkpoint writes only its changes."""
    topic, count = "crowded", 8000
    writer.create(topic, "--config segment.bytes=65536")

    def request(number):
        return kafka.produce(topic, kafka.record(None, b""), kafka.producer(number), 0)

    kafka.send_all(writer.node.kafka, [request(number) for number in range(count)])
    writer.ok(f"produce {topic}", "x" * 70_000 + "\nlast\n")
    writer.ok(f"topic delete-records {topic} --partition 0 --before {count + 1}")
    for number in (0, count - 1):
        assert writer.send(request(number)) == kafka.produced(topic, number)
        writer.stays(kafka_step(request(number), kafka.produced(topic, number)))
    writer.stays(text_step(f"consume {topic}", "last\n"))


def write_notes(writer):
    writer.create("noted", "--config quipu.team=payments --config 'quipu.purpose=Paid orders'")
    notes = {"quipu.team": "payments", "quipu.purpose": "Paid orders"}
    writer.stays(json_step("topic describe noted --json", {"config": notes}))
    writer.ok(f"cluster config --set producer.id.expiration.ms={2**31 - 1}")


def write_late_group(writer):
    """A group that began at the latest record reads an added partition from its start."""
    writer.create("growing")
    writer.ok("produce growing", "skipped\n")
    consume = "consume growing --group late --from latest"
    assert writer.ok(consume) == ""
    writer.ok("topic alter growing --partitions 2")
    writer.ok("produce growing --partition 1", "added\n")
    writer.checks["writes"].append(text_step(consume, "added\n"))


def write_large_append(writer):
    """Since bbb5521, the write-ahead log has only a reference to such a batch."""
    value = "0123456789" * 70_000
    writer.ok("produce large", lines(["small", value]))
    writer.holds("large", ["small", value])
    assert writer.metric("quipu_wal_referenced_bytes_total") > 0


def write_settings(writer):
    """A snapshot of the metadata has all earlier changes, and only the log has the last one."""
    for number in itertools.count(1):
        if (writer.node.data / "metadata-image").exists():
            break
        assert number < 2000, "the node writes no snapshot of the metadata"
        writer.send(kafka.configure_cluster("quipu.healing.delay.ms", 900_000 + number))
    writer.ok("cluster config --set num.partitions=2")
    writer.checks["writes"].append(text_step("topic create defaults"))
    defaults = {"partitions": 2, "config": {"max.message.bytes": "900000"}}
    writer.checks["written"].append(json_step("topic describe defaults --json", defaults))


def write_tiered_topic(writer):
    settings = ["remote.storage.enable=true", "local.retention.bytes=1", "segment.bytes=4096"]
    writer.create("tiered", " ".join(f"--config {it}" for it in settings))
    values = [f"evicted {number:04}" * 20 for number in range(100)]
    writer.ok("produce tiered --batch-bytes 1KiB", lines(values))
    writer.ok("remote save")
    topic = json.loads(writer.ok("topic describe tiered --json"))["id"]
    [partition] = writer.directory.glob(f"data*/topics/{topic}/0")
    until("the eviction", lambda: not any(partition.glob(f"{0:020}-*.log")))
    writer.holds("tiered", values)
    # The stored points may have expired. A new one names the same objects.
    restore = ["remote save", "topic restore tiered --as copy"]
    writer.checks["writes"] += map(text_step, restore)
    writer.checks["written"].append(text_step("consume copy", lines([*values, "record"])))


def write_bucket(writer):
    """A node with two data directories, a directory for its write-ahead logs, and a bucket."""
    (writer.directory / "bucket").mkdir()
    (writer.directory / "bucket.key").write_text("this key protects only the data of a test\n")
    writer.checks["options"] = ["--data-dir", "data-b", "--wal-dir", "wal", *BUCKET_KEY]
    write_users(writer)
    writer.start()
    writer.ok(f"cluster config --set quipu.bucket.url={BUCKET}")
    until("the bucket", lambda: writer.run("remote save").returncode == 0)
    for part in (write_tiered_topic, write_groups, write_redis, write_amqp):
        part(writer)
    if writer.has_level_10:
        for part in (write_signed_queue, write_open_transaction):
            part(writer)
    if writer.has_level_11:
        for part in (write_keyspace, write_schemas, write_mirrors):
            part(writer)
    if writer.has_level_12:
        for part in (write_large_value, write_lax_schema, write_notes):
            part(writer)
    writer.stays(text_step("remote verify --all-bytes"))
    writer.ok("remote save")
    restore = text_step(f"cluster restore --from {BUCKET} --take-over --yes")
    copied = {name: list(steps) for name, steps in writer.checks.items()}
    writer.checks["restored"] = copied | {"options": BUCKET_KEY, "setup": [restore]}

    # A restore does not keep the sequences of producers.
    write_producer(writer, "logged")
    for name in ("data", "data-b"):
        assert len(list(writer.directory.glob(f"{name}/topics/*/*"))) > 1, f"{name} is unused"
    if writer.has_level_11 and not writer.is_killed:
        write_unsent_pop(writer)


def write(writer):
    if writer.has_level_11:
        write_unsigned_queue(writer)
    if "user" in writer.commands:
        write_users(writer)
    writer.start()
    if "amqp" in writer.commands:
        writer.ok("cluster config --set message.max.bytes=900000")
    if writer.has_level_10:
        writer.ok("cluster config --set log.roll.ms=172800000")
    values = write_segments(writer)
    write_producer(writer, "checkpointed")
    if writer.has_level_11:
        # These delete records, which causes a checkpoint.
        for part in (write_rewritten_keyspace, write_mirrors, expect_paused_mirror):
            part(writer)
    # A log uses references only after a checkpoint.
    writer.create("large")
    if writer.has_level_12:
        write_many_producers(writer)
    writer.node.stop()
    writer.start(*(["--memory", "16MiB"] if writer.has_level_12 else []))
    write_topics(writer, values)
    # Deleting records and topics has caused the last checkpoint. If the node is killed, the next
    # version must replay all further data.
    write_producer(writer, "logged")
    write_groups(writer)
    for command, part in [
        ("queue", write_queues),
        ("txn", write_transactions),
        ("export", write_export),
        # These four came with the same release.
        ("amqp", write_redis),
        ("amqp", write_amqp),
        ("amqp", write_unacknowledged),
    ]:
        if command in writer.commands:
            part(writer)
    if writer.has_level_10:
        for part in (write_roles, write_operations, write_signed_queue):
            part(writer)
    if writer.has_level_11:
        for part in (
            write_keyspace,
            write_schemas,
            expect_next_id,
            write_typed_exports,
            write_one_time_schedules,
            write_late_group,
            write_share_group,
            write_late_signature,
            write_long_name,
        ):
            part(writer)
    if writer.has_level_12:
        for part in (write_backlog, write_iceberg_table, write_notes):
            part(writer)
    if "amqp" in writer.commands:
        write_settings(writer)
    if writer.has_level_10:
        write_expiring_streams(writer)
    if "schedule" in writer.commands:
        write_due_record(writer)
    write_large_append(writer)


def write_cluster(writer):
    """Three nodes with replicated data."""
    writer.node.start()
    write_replicated_topics(writer)
    write_membership(writer)
    write_producer(writer, "logged")
    write_groups(writer)
    for is_offered, parts in [
        ("queue" in writer.commands, [write_queues, write_transactions]),
        ("amqp" in writer.commands, [write_redis, write_amqp, write_queue_on_log]),
        (writer.has_level_10, [write_roles, write_signed_queue]),
        (writer.has_level_11, [write_keyspace, write_schemas, write_one_time_schedules]),
        (writer.has_level_12, [write_notes]),
    ]:
        for part in parts if is_offered else []:
            part(writer)


def pack(directory, checks, name):
    (directory / "checks.json").write_text(json.dumps(checks))
    for log in directory.glob("*.log"):
        log.unlink()
    # Most bytes are the zeros of reserved space.
    for file in directory.rglob("*"):
        if file.is_file() and file.stat().st_size >= 1 << 20:
            subprocess.run(["fallocate", "--dig-holes", file], check=True)
    archive = Path(__file__).parent / "data" / f"{name}.tar.gz"
    options = ["--sparse", "--sort=name", "--numeric-owner"]
    subprocess.run(["tar", *options, "-czf", archive, "-C", directory, "."], check=True)
    print(f"{archive}: {archive.stat().st_size} bytes", flush=True)


def archive_node(binary, prefix, fill):
    for ending in ("stopped", "killed"):
        with tempfile.TemporaryDirectory() as name:
            writer = Writer(binary, Path(name), is_killed=ending == "killed")
            try:
                fill(writer)
                if not writer.is_killed:
                    writer.node.stop()
            finally:
                writer.node.kill()
            pack(writer.directory, writer.checks, f"{prefix}-{ending}")


def archive_cluster(binary, prefix):
    with tempfile.TemporaryDirectory() as stopped, tempfile.TemporaryDirectory() as killed:
        writer = Writer(binary, Path(stopped), is_killed=False)
        cluster = writer.node = ArchivedCluster(writer)
        try:
            write_cluster(writer)
            write_lag(writer, killed)
            cluster.end([1, 2], killed)
        finally:
            cluster.kill()
        # The steps read these files.
        for file in filter(Path.is_file, writer.directory.iterdir()):
            shutil.copy(file, killed)
        pack(Path(stopped), writer.checks, f"{prefix}-stopped")
        pack(Path(killed), writer.checks, f"{prefix}-killed")


def main(release, binary, *selected):
    binary = Path(binary).resolve()
    kinds = {
        "node": lambda: archive_node(binary, release, write),
        "bucket": lambda: archive_node(binary, f"{release}-bucket", write_bucket),
        "cluster": lambda: archive_cluster(binary, f"{release}-cluster"),
    }
    for kind in selected or kinds:
        kinds[kind]()


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])

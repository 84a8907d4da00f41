"""Writes mirrors for write_data.py. Each ends paused, because the archive lacks its source."""

import json

import kafka_requests as kafka
from node import until
from steps import json_step, kafka_step, lines, refused_step, text_step

# A paused mirror still calls its source to measure the lag, and must not reach another test's node.
# This port is above those of the tests, and below those that Linux assigns.
SOURCE = "127.0.0.55:32005"


def status(writer, mirror):
    return json.loads(writer.run(f"mirror status {mirror} --json").stdout)


def fill_source(source):
    for topic in ("east.orders", "east.ledger", "east.switched", "west.orders"):
        source.create(topic)
        source.ok(f"produce {topic}", lines(range(3)))
    source.ok("produce east.orders --compression zstd", lines(range(3, 6)))
    source.ok("topic delete-records east.orders --partition 0 --before 3")
    address = source.node.kafka
    commit = kafka.commit_offset("moved", "east.orders", 4, "note")
    source.ok("consume east.orders --group moved --count 1")
    until("a commit", lambda: kafka.succeeds(address, commit))
    for name, commits in [("committed", True), ("aborted", False), ("open", None)]:
        producer = until(name, lambda name=name: kafka.init_producer(address, name))
        assert kafka.succeeds(address, kafka.add_partition(name, producer, "east.ledger"))
        record = kafka.record(None, name.encode())
        source.send(kafka.produce("east.ledger", record, producer, 0, name))
        if commits is not None:
            assert kafka.succeeds(address, kafka.end_transaction(name, producer, commits))


def write_mirror(writer, source):
    """One topic has failed over. The test fails the others over, which aborts a transaction."""
    options = "--topics 'east.*' --exclude-topics east.tmp --groups moved --rate 50MiB"
    writer.ok(f"mirror create east --source {SOURCE} {options}")
    fetch = kafka.fetch_offset("moved", "east.orders")
    offset = kafka.fetched_offset("east.orders", 4, "note")
    until("the offsets", lambda: writer.send(fetch) == offset)
    writer.stays(kafka_step(fetch, offset))
    everything = lines([0, 1, 2, "committed", "aborted", "open"])
    read_all = "consume east.ledger --isolation uncommitted"
    until("the copy", lambda: writer.ok(read_all) == everything)
    writer.ok("mirror failover east --topic east.switched --yes")
    writer.ok("mirror pause east")
    writer.holds("east.switched", ["0", "1", "2"])

    paused = status(writer, "east")
    kept = {name: paused[name] for name in ("source", "source_cluster_id", "options")}
    writer.changes(
        json_step("topic describe east.orders --json", {"role": "mirror"}),
        [text_step("mirror failover east --yes")],
        json_step("mirror status east --json", kept | {"state": "promoted"}),
    )
    writer.holds("east.orders", ["3", "4", "5"])
    committed = lines([0, 1, 2, "committed"])
    writer.changes(
        text_step("consume east.ledger", committed),
        [text_step("produce east.ledger", text="later\n")],
        text_step("consume east.ledger", f"{committed}later\n"),
    )


def write_failed_mirror(writer, source):
    """The source deletes records that the copy lacks. The mirror skips them once, then stops."""
    writer.ok(f"mirror create west --source {SOURCE} --topics 'west.*' --own-retention")

    def miss(offset, option):
        writer.ok("mirror pause west")
        # A fetch that was waiting before the pause can still return the first record.
        source.node.stop()
        source.start()
        for value in ("missed", "kept"):
            source.ok("produce west.orders", f"{value}\n")
        source.ok(f"topic delete-records west.orders --partition 0 --before {offset + 1}")
        writer.ok(f"mirror resume west {option}")

    copied = lines([0, 1, 2, "kept"])
    miss(3, "--skip-deleted")
    until("the skip", lambda: writer.ok("consume west.orders") == copied)
    miss(5, "--skip-deleted=false")
    until("the failure", lambda: status(writer, "west")["state"] == "failed")
    writer.ok("mirror pause west")
    writer.stays(text_step("consume west.orders", copied))
    writer.stays(refused_step("mirror status west", "west.orders"))


def write_late_records(writer, source):
    """A topic has fetched what its source took after the failover."""
    source.create("north.orders")
    source.ok("produce north.orders", "early\n")
    writer.ok(f"mirror create north --source {SOURCE} --topics 'north.*'")
    until("the copy", lambda: writer.run("consume north.orders").stdout == "early\n")
    writer.ok("mirror failover north --topic north.orders --yes")
    writer.ok("produce north.orders", "local\n")
    source.ok("produce north.orders", "late\n")
    writer.ok("mirror fetch-late north")
    writer.holds("north.orders", ["early", "local", "late"])


def write_mirrors(writer):
    with writer.other_cluster(SOURCE) as source:
        fill_source(source)
        write_mirror(writer, source)
        write_failed_mirror(writer, source)
        if writer.has_level_12:
            write_late_records(writer, source)


def expect_paused_mirror(writer):
    """After a restore, the mirror counts as failed instead."""
    topics = [{"state": it} for it in ("paused", "paused", "promoted")]
    writer.checks["stored"].append(json_step("mirror status east --json", {"topics": topics}))

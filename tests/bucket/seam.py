"""Kafka clients cannot tell the records in the bucket from those on the disks."""

import time

import clients
from checks import check, require
from clients import require_same, write
from confluent_kafka import OFFSET_END, TopicPartition
from stage import WAIT

RECORDS = 6000


def write_transactions(cluster, topic):
    """Returns all records and the committed ones. An aborted transaction spans the seam."""
    cluster.create(topic)
    short, long = (clients.producer(cluster, {"transactional.id": f"{topic}-{name}"}) for name in ["short", "long"])
    short.init_transactions(WAIT)
    long.init_transactions(WAIT)
    everything, committed = [], []
    for number in range(24):
        if number % 8 == 0:
            long.begin_transaction()
        short.begin_transaction()
        records = write(short, topic, (f"short {number} {it}" for it in range(230)))
        spanning = write(long, topic, (f"long {number} {it}" for it in range(20)))
        everything += records + spanning
        committed += (records if number % 3 else []) + (spanning if number // 8 == 1 else [])
        (short.commit_transaction if number % 3 else short.abort_transaction)(WAIT)
        if number % 8 == 7:
            (long.commit_transaction if number // 8 == 1 else long.abort_transaction)(WAIT)
    # This leaves the first records of the last long transaction only in the bucket.
    cluster.wait_for_eviction(topic, everything[18 * 250][0])
    require(cluster.figure(topic, "evicted_records") < spanning[0][0], "the disks have no records of the last transaction")
    return everything, committed


def transactions(cluster):
    everything, committed = write_transactions(cluster, "payments")
    require_same(clients.read(cluster, "payments", isolation="read_uncommitted"), everything, "all records")
    for start in [0, 777, 2500, 4400, cluster.figure("payments", "evicted_records") - 1]:
        expected = [it for it in committed if it[0] >= start]
        require_same(clients.read(cluster, "payments", start=start), expected, f"committed records from {start}")


def times(cluster, timestamps, seam):
    wanted = [timestamps[at] + step for at in [0, 1, 500, 3001, seam - 1, seam, seam + 1, RECORDS - 1] for step in [-1, 0, 1]]
    with clients.consumer(cluster) as reader:
        for moment in [*wanted, max(timestamps) + 1]:
            (found,) = reader.offsets_for_times([TopicPartition("orders", 0, moment)], WAIT)
            expected = next((at for at, it in enumerate(timestamps) if it >= moment), OFFSET_END)
            require((found.error, found.offset) == (None, expected), f"{found} instead of {expected} for {moment}")


def run(stage):
    cluster = stage.new_cluster("cluster", 3)
    cluster.create("orders")
    # Each seventh record is late, as with several producers.
    first = int(time.time() - 3600) * 1000
    timestamps = [first + 10 * number - (5000 if number % 7 == 6 else 0) for number in range(RECORDS)]
    records = write(clients.producer(cluster), "orders", range(RECORDS), timestamp=timestamps.__getitem__)
    cluster.wait_for_eviction("orders", RECORDS - 1200)
    seam = cluster.figure("orders", "evicted_records")
    require(seam < RECORDS - 1, "the disks have no records")

    with check("offsets_for_times finds records in both tiers"):
        times(cluster, timestamps, seam)
    with check("a consumer reads from the bucket into the disk, from any offset"):
        with clients.consumer(cluster) as reader:
            offsets = reader.get_watermark_offsets(TopicPartition("orders", 0), WAIT)
            require(offsets == (0, RECORDS), offsets)
        for start in [0, 1234, seam - 1, seam]:
            require_same(clients.read(cluster, "orders", start=start), records[start:], f"records from {start}")
    with check("a group commits an evicted offset, and continues there after the leader is killed"):
        found = clients.read_in_group(cluster, "orders", "billing", 1000, {"auto.offset.reset": "earliest"})
        cluster.kill(cluster.leaders("orders")[0])
        found += clients.read_in_group(cluster, "orders", "billing", RECORDS - 1000)
        require_same(found, records, "records of the group")
    cluster.wait_until_healthy()
    with check("read_committed skips aborted transactions in the bucket and across the seam"):
        transactions(cluster)
    with check("all objects are intact"):
        cluster.ok("remote", "verify", "--all-bytes")

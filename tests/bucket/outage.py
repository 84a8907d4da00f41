"""A bucket that stalls or is down affects only the readers of evicted records."""

import statistics
import time

import clients
from checks import check, require
from clients import require_same, write
from confluent_kafka import TopicPartition
from nodes import eventually
from stage import WAIT

RECORDS = 4000
COLD, HOT = 0, 1
# A node gives up on a read after 20 s, and the consumer must get that error too.
STALL_SECONDS = 25
REFUSAL_SECONDS = 8
# Far below the time for which a stalled read waits, with room for a busy machine.
MAX_HOT_SECONDS = 3


def survive(stage, cluster, topic, start_outage, seconds):
    """One consumer reads a cold and a hot partition, during an outage and after it."""
    cluster.create(topic, 2)
    writer = clients.producer(cluster)
    cold = write(writer, topic, range(RECORDS), COLD)
    cluster.wait_for_eviction(topic, RECORDS - 1200)
    start_outage()
    with clients.consumer(cluster) as reader:
        reader.assign([TopicPartition(topic, COLD, 100), TopicPartition(topic, HOT, 0)])
        hot = write(writer, topic, range(RECORDS), HOT)
        require_same(clients.take(reader, RECORDS), hot, "hot records")
        delays, end = [], time.monotonic() + seconds
        while (sent := time.monotonic()) < end:
            record = write(writer, topic, [f"hot {len(delays)}"], HOT)
            require_same(clients.take(reader, 1), record, "hot records")
            delays.append(time.monotonic() - sent)
            time.sleep(0.1)
        print(f"from produce to consume: {statistics.median(delays) * 1000:.0f} ms in the median, at most {max(delays) * 1000:.0f} ms")
        require(max(delays) < MAX_HOT_SECONDS, "the cold partition has delayed the hot one")
        cold += write(writer, topic, ["last"], COLD)
        require_same(clients.read(cluster, topic, COLD, RECORDS - 100), cold[-101:], "the tail of the cold partition")
        require(cluster.figure(topic, "evicted_records") < RECORDS, "records left the disk without an upload")
        eventually(lambda: cluster.status()["problems"], "the status shows no problem", WAIT, 0.5)
        stage.proxy.heal()
        require_same(clients.take(reader, len(cold) - 100), cold[100:], "cold records")
    cluster.wait_for_eviction(topic, 2 * (RECORDS - 1200))
    require_same(clients.read(cluster, topic, HOT)[:RECORDS], hot, "records from the time of the outage")
    eventually(lambda: not cluster.status()["problems"], "the status still shows a problem", WAIT, 0.5)


def run(stage):
    cluster = stage.new_cluster("cluster", **stage.through_proxy)

    def refuse_and_restart():
        stage.proxy.refuse()
        cluster.kill(1)
        cluster.restart_node(1)

    with check("while the bucket stalls, a hot partition flows, and a cold one in the same consumer keeps its offset"):
        survive(stage, cluster, "stalled", stage.proxy.stall, STALL_SECONDS)
    stage.proxy.heal()
    with check("the same holds on a node that starts while the bucket refuses connections"):
        survive(stage, cluster, "refused", refuse_and_restart, REFUSAL_SECONDS)
    stage.proxy.heal()
    with check("a bucket with 200 ms for each request takes and returns all records"):
        stage.proxy.latency = 0.2
        cluster.create("slow")
        records = write(clients.producer(cluster), "slow", range(RECORDS))
        cluster.wait_for_eviction("slow", RECORDS - 1200)
        require_same(clients.read(cluster, "slow"), records, "records")
    stage.proxy.latency = 0
    with check("all objects are intact"):
        cluster.ok("remote", "verify", "--all-bytes")

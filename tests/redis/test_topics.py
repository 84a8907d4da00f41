"""Streams with Kafka clients, with a bucket, and on replicas that move."""

import concurrent.futures
import json
import signal
from time import sleep

import confluent_kafka
import pytest

import servers
from servers import command, eventually


def ids(entries):
    return [entry[0] for entry in entries]


def test_readers_see_only_committed_transactions(connect):
    with servers.quipu(3) as server:
        wire, settings = connect(server.ports[1]), {"bootstrap.servers": server.cluster.bootstrap}
        wire.call("XGROUP", "CREATE", "mixed", "g", 0, "MKSTREAM")
        first = wire.call("XADD", "mixed", "*", "value", "first")
        producer = confluent_kafka.Producer({**settings, "transactional.id": "t", "compression.type": "lz4"})
        producer.init_transactions()
        for value, count, end in [("aborted", 3000, producer.abort_transaction), ("committed", 2, producer.commit_transaction), ("open", 1, None)]:
            producer.begin_transaction()
            for _ in range(count):
                producer.produce("mixed", value)
            assert producer.flush(30) == 0
            if end:
                end()
        expected = [b"first", b"committed", b"committed"]
        entries = eventually(lambda: len(found := wire.call("XRANGE", "mixed", "-", "+")) == 3 and found, "the commit is not visible", 30)
        assert [fields[1] for _, fields in entries] == expected
        assert wire.call("XREVRANGE", "mixed", "+", "-", "COUNT", 3) == entries[::-1]
        assert wire.call("XREAD", "COUNT", 1, "STREAMS", "mixed", first)[0][1] == [entries[1]]
        read = ("XREADGROUP", "GROUP", "g", "c", "COUNT", 2, "BLOCK", 200, "STREAMS", "mixed", ">")
        assert [it if it == "*-1" else it[0][1] for it in wire.pipeline([read] * 3)] == [entries[:2], entries[2:], "*-1"]
        producer.abort_transaction()
        last = wire.call("XADD", "mixed", "*", "a", 1)
        assert ids(wire.call(*read[:7], 30_000, *read[8:])[0][1]) == [last]

        consumer = confluent_kafka.Consumer({**settings, "group.id": "kafka"})
        consumer.assign([confluent_kafka.TopicPartition("mixed", 0, 0)])
        record = consumer.poll(30)
        consumer.close()
        assert (record.value(), b"%d-%d" % (record.timestamp()[1], record.offset() + 1)) == (b'{"value":"first"}', first)


@pytest.mark.parametrize("removal", ["DEL", "EXPIRE 0"])
def test_transaction_deletes_no_unread_record_of_a_kafka_producer(connect, removal):
    with servers.quipu(3) as server, concurrent.futures.ThreadPoolExecutor(1) as pool:
        wire, (name, *options) = connect(server.ports[1]), removal.split()
        settings = {"allow.auto.create.topics": False, "linger.ms": 0, "retries": 0, "message.timeout.ms": 2000}
        acknowledged, read, ends = set(), set(), 0

        def produce():
            number = 0
            while ends < 30:
                producer = confluent_kafka.Producer({"bootstrap.servers": server.cluster.bootstrap, "log_level": 0, **settings})
                errors = []
                while ends < 30 and not any(errors):
                    number += 1
                    producer.produce("drained", str(number), on_delivery=lambda error, _, errors=errors: errors.append(error))
                    producer.flush()
                    acknowledged.update([] if errors[-1] else [b"%d" % number])
                    # The stream ends only if no record arrives during the transaction.
                    sleep(number % 8 * 0.005)

        create, drain = ("XGROUP", "CREATE", "drained", "g", 0, "MKSTREAM"), [("XRANGE", "drained", "-", "+"), (name, "drained", *options)]
        assert wire.call(*create) == "+OK"
        producing = pool.submit(produce)
        try:
            while ends < 30 and not producing.done():
                if wire.call("XLEN", "drained"):
                    entries, _ = wire.pipeline([("MULTI",), *drain, ("EXEC",)])[-1]
                    read.update(fields[1] for _, fields in entries)
                    ends += wire.call(*create) == "+OK"
        finally:
            ends = 30
        producing.result()
        read.update(fields[1] for _, fields in wire.call("XRANGE", "drained", "-", "+"))
        assert acknowledged and acknowledged <= read, sorted(acknowledged - read)


def test_restored_cluster_has_the_groups_the_keys_and_the_evicted_entries(connect, tmp_path):
    state = [("XINFO", "STREAM", "s", "FULL"), ("XRANGE", "s", "-", "+"), ("GET", "done")]
    state += [("LRANGE", "jobs", 0, -1), ("ZRANGE", "due", 0, -1, "WITHSCORES")]
    with servers.quipu(1, "--bucket", str(tmp_path)) as old:
        wire = connect(old.ports[1])
        wire.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
        tiered = ["remote.storage.enable=true", "local.retention.bytes=0", "segment.bytes=8192"]
        command(old, "topic", "alter", "s", *(f"--config={it}" for it in tiered))
        added = [wire.call("XADD", "s", "*", "n", f"{number:0200}") for number in range(300)]

        def evicted():
            return sum(it["evicted_records"] for it in json.loads(command(old, "remote", "status", "--json"))["topics"])

        eventually(lambda: evicted() > 200, "the entries are not evicted", 90)
        assert ids(wire.call("XREADGROUP", "GROUP", "g", "c", "COUNT", 5, "STREAMS", "s", ">")[0][1]) == added[:5]
        assert wire.pipeline([("XACK", "s", "g", added[0]), ("XDEL", "s", added[5]), ("SETEX", "done", 600, 1)]) == [1, 1, "+OK"]
        assert wire.pipeline([("RPUSH", "jobs", *"abc"), ("LPOP", "jobs"), ("ZADD", "due", 1.5, "d")]) == [3, b"a", 1]
        state.append(("EVALSHA", wire.call("SCRIPT", "LOAD", "return 7"), 0))
        time = added[100].split(b"-")[0]
        assert ids(wire.call("XRANGE", "s", time, time)) == [it for it in added if it.startswith(time)]
        before = wire.pipeline(state)
        command(old, "remote", "save")
    with servers.quipu(3) as new:
        command(new, "cluster", "restore", "--from", tmp_path.as_uri(), "--take-over", "--yes")
        wire = connect(new.ports[2])
        assert wire.pipeline(state) == before
        last = wire.call("XADD", "s", "*", "a", 1)
        assert ids(wire.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "s", ">")[0][1]) == [*added[6:], last]


def test_groups_move_with_their_stream(connect):
    with servers.quipu(3) as server:
        wire = connect(server.ports[1])
        added = wire.pipeline([("XADD", "s", "*", "a", 1)] * 3)
        assert wire.call("XGROUP", "CREATE", "s", "g", 0) == "+OK"
        for node, expected in zip((2, 3, 1), added, strict=True):
            command(server, "cluster", "reassign", "s", "--partition", "0", "--replicas", str(node))
            assert ids(wire.call("XREADGROUP", "GROUP", "g", "c", "COUNT", 1, "STREAMS", "s", ">")[0][1]) == [expected]
        assert ids(wire.call("XPENDING", "s", "g", "-", "+", 9)) == added


def test_a_trim_keeps_as_many_entries_beside_markers_and_aborted_records(connect):
    with servers.quipu(3) as server:
        wire = connect(server.ports[1])
        kept = [wire.call("XADD", "mixed", "*", "value", number) for number in range(5)][2:]
        producer = confluent_kafka.Producer({"bootstrap.servers": server.cluster.bootstrap, "transactional.id": "t"})
        producer.init_transactions()
        for count, end in [(300, producer.abort_transaction), (2, producer.commit_transaction)]:
            producer.begin_transaction()
            for _ in range(count):
                producer.produce("mixed", "kafka")
            assert producer.flush(30) == 0
            end()
        eventually(lambda: len(wire.call("XRANGE", "mixed", "-", "+")) == 7, "the commit is not visible", 30)
        assert wire.call("XLEN", "mixed") == wire.call("XINFO", "STREAM", "mixed")[1] == 7
        last = wire.call("XADD", "mixed", "MAXLEN", 6, "*", "value", "last")
        found = ids(wire.call("XRANGE", "mixed", "-", "+"))
        assert (len(found), found[:3], found[-1]) == (6, kept, last)


def test_the_length_of_a_topic_with_transactions_is_right_or_refused(connect):
    with servers.quipu(3) as server:
        wire = connect(server.ports[1])
        command(server, "topic", "create", "payments", "--partitions", "1")
        producer = confluent_kafka.Producer({"bootstrap.servers": server.cluster.bootstrap, "transactional.id": "t"})
        producer.init_transactions()

        def write(count, size, end):
            producer.begin_transaction()
            for _ in range(count):
                producer.produce("payments", bytes(size))
            assert producer.flush(30) == 0
            end()

        write(300, 1, producer.abort_transaction)
        write(2, 1, producer.commit_transaction)
        eventually(lambda: len(wire.call("XRANGE", "payments", "-", "+")) == 2, "the commit is not visible", 30)
        assert wire.call("XLEN", "payments") == wire.call("XINFO", "STREAM", "payments")[1] == 2
        write(40, 500_000, producer.commit_transaction)
        assert "quipu topic describe payments" in wire.call("XLEN", "payments").text
        assert len(wire.call("XRANGE", "payments", "-", "+", "COUNT", 2)) == 2


def test_the_length_of_a_compacted_topic_follows_its_compaction(connect):
    with servers.quipu(3) as server:
        wire = connect(server.ports[1])
        settings = ["cleanup.policy=compact", "max.compaction.lag.ms=1", "segment.ms=1"]
        command(server, "topic", "create", "latest", "--partitions", "1", *(f"--config={it}" for it in settings))
        producer = confluent_kafka.Producer({"bootstrap.servers": server.cluster.bootstrap})
        for number in range(100):
            producer.produce("latest", key=str(number % 3), value="v")
        assert producer.flush(30) == 0
        eventually(lambda: len(wire.call("XRANGE", "latest", "-", "+")) == 3, "the topic is not compacted", 120)
        assert wire.call("XLEN", "latest") == 3


def test_a_trim_of_a_compacted_stream_keeps_as_many_entries(connect):
    with servers.quipu(3) as server:
        wire = connect(server.ports[1])
        settings = ["cleanup.policy=compact,delete", "max.compaction.lag.ms=1", "segment.ms=1", "redis.stream.enable=true"]
        command(server, "topic", "create", "latest", "--partitions", "1", *(f"--config={it}" for it in settings))
        producer = confluent_kafka.Producer({"bootstrap.servers": server.cluster.bootstrap})
        for key in ["a", "b", "c", *["d"] * 100]:
            producer.produce("latest", key=key, value="v")
        assert producer.flush(30) == 0
        eventually(lambda: len(wire.call("XRANGE", "latest", "-", "+")) == 4, "the topic is not compacted", 120)
        entries = ids(wire.call("XRANGE", "latest", "-", "+"))
        assert "cleanup.policy=delete" in wire.call("XADD", "latest", "*", "key", "k").text
        for length in (4, 3, 1, 0):
            wire.call("XTRIM", "latest", "MAXLEN", length)
            assert ids(wire.call("XRANGE", "latest", "-", "+")) == entries[4 - length :]


def test_a_trim_without_its_turn_frees_space_but_does_not_report_success(connect):
    with servers.quipu(3) as server:
        wire = connect(server.ports[1])
        wire.pipeline([("XADD", "s", "*", "a", 1)] * 3)
        assert wire.pipeline([("MULTI",), ("INCR", "n"), ("XLEN", "s"), ("EXEC",)])[-1] == [1, 3]
        for topic, node in [("s", "1"), ("__redis_keys", "2")]:
            command(server, "cluster", "reassign", topic, "--partition", "0", "--replicas", node)
        assert wire.call("XLEN", "s") == 3
        servers.pause(server.cluster.nodes[2].process)
        try:
            reply = wire.call("XTRIM", "s", "MAXLEN", 1)
        finally:
            server.cluster.nodes[2].process.send_signal(signal.SIGCONT)
        assert reply.text.startswith("UNKNOWN")
        eventually(lambda: wire.call("XLEN", "s") == 1, "the trim had no effect", 60)


def test_the_description_of_a_growing_stream_has_no_entry_after_its_last_id(connect):
    with servers.quipu() as server, concurrent.futures.ThreadPoolExecutor() as pool:
        wire, writer = connect(server.ports[1]), connect(server.ports[1])
        wire.call("XADD", "s", "*", "a", 1)
        writing = pool.submit(lambda: [writer.call("XADD", "s", "*", "a", 1) for _ in range(1000)])
        is_done = False
        while not is_done:
            is_done = writing.done()
            reply = wire.call("XINFO", "STREAM", "s")
            info = dict(zip(reply[::2], reply[1::2], strict=True))
            assert info[b"last-entry"][0] == info[b"last-generated-id"]
            assert info[b"length"] <= info[b"entries-added"]
        assert info[b"length"] == 1001

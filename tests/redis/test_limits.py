"""Streams as topics, restarts, limits and bad input."""

import contextlib
import json
import os
import re
import socket
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

import servers
from brokers import Node, on_small_disk
from raw import Error, Raw, encode
from servers import command, eventually, free_port


def topic_of(key):
    return key.replace(":", "_._")


def values(server, topic):
    return [line.split("\t")[-1] for line in command(server, "consume", topic).splitlines()]


def refusal(reply):
    assert isinstance(reply, Error), reply
    return reply.text


@pytest.fixture
def node(request, tmp_path):
    """A node with little memory that a test can restart."""
    port, memory = free_port(), getattr(request, "param", "128MiB")
    started = Node(os.environ["QUIPU"], tmp_path, arguments=("dev", "--memory", memory, *servers.flags(port)))
    started.port = port
    started.spawn()
    started.wait()
    yield started
    started.close()
    servers.brokers.check_log(started)


def restart(node):
    node.kill()
    node.spawn()
    node.wait()


def metrics(node):
    text = urllib.request.urlopen(f"http://127.0.0.1:{node.http}/metrics").read().decode()
    return {name: float(value) for name, value in re.findall(r"^quipu_redis_(\S+) (\S+)$", text, re.MULTILINE)}


def partition(server, topic):
    return json.loads(command(server, "topic", "describe", topic, "--json"))["partition_states"][0]


def test_entries_are_json_records(server, wire, key):
    wire.call("XADD", key, "*", "b", "é", "a", 2)
    assert values(server, topic_of(key)) == ['{"b":"é","a":"2"}']


def test_topic_of_another_client_is_readable_but_not_removable(server, wire, key):
    topic = key.replace(":", "-")
    command(server, "topic", "create", topic, "--partitions", "1")
    command(server, "produce", topic, lines="one\ntwo\n")
    assert wire.call("XADD", topic, "*", "a", 1) == b"0-3"
    assert wire.call("XRANGE", topic, "(0-1", "+") == [[b"0-2", [b"value", b"two"]], [b"0-3", [b"a", b"1"]]]
    assert wire.call("XGROUP", "CREATE", topic, "g", "0-2") == "+OK"
    assert wire.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", topic, ">")[0][1] == [[b"0-3", [b"a", b"1"]]]
    for removal in [("DEL", topic), ("XDEL", topic, "0-1"), ("XTRIM", topic, "MAXLEN", 0), ("XADD", topic, "MAXLEN", 1, "*", "a", 1)]:
        assert "redis.stream.enable=true" in refusal(wire.call(*removal))
    assert (wire.call("XLEN", topic), wire.call("KEYS", topic)) == (3, [])
    command(server, "topic", "alter", topic, "--config", "redis.stream.enable=true")
    assert wire.call("DEL", topic) == 1


def test_records_of_other_producers_keep_the_ids_in_order(server, wire, key):
    wire.call("XADD", key, "*", "a", 1)
    command(server, "produce", topic_of(key), lines="other\n")
    wire.call("XADD", key, "*", "a", 2)
    ids = [tuple(map(int, it.split(b"-"))) for it, _ in wire.call("XRANGE", key, "-", "+")]
    assert ids == sorted(ids) and [sequence for _, sequence in ids] == [1, 2, 3]


def test_topic_with_several_partitions_is_refused(server, wire):
    command(server, "topic", "create", "wide", "--partitions", "2")
    assert "has 2 partitions" in refusal(wire.call("XADD", "wide", "*", "a", 1))


def test_trims_and_deleted_prefixes_leave_the_log(server, wire, key):
    ids = wire.pipeline([("XADD", key, "*", "n", number) for number in range(6)])
    assert wire.pipeline([("XTRIM", key, "MAXLEN", 5), ("XDEL", key, ids[1], ids[3])]) == [1, 2]
    eventually(lambda: values(server, topic_of(key)) == [f'{{"n":"{it}"}}' for it in range(2, 6)], "the log keeps the records", 30)
    assert wire.call("XTRIM", key, "MAXLEN", 0) == 3
    eventually(lambda: partition(server, topic_of(key))["log_start_offset"] == 6, "the log keeps the records", 30)
    info = wire.call("XINFO", "STREAM", key)
    assert info[info.index(b"last-generated-id") + 1] == ids[-1]
    assert wire.call("XADD", key, "*", "a", 1).endswith(b"-7")


def test_groups_and_keys_survive_a_kill_after_their_logs_were_shortened(node, connect):
    wire = connect(node.port)
    wire.pipeline([("XGROUP", "CREATE", "s", group, 0, "MKSTREAM") for group in "gh"] + [("SETEX", "first", 600, "kept")])
    wire.pipeline([("XADD", "s", "*", "a", 1)] * 4000)
    held = [it for it, _ in wire.call("XREADGROUP", "GROUP", "h", "slow", "COUNT", 3, "STREAMS", "s", ">")[0][1]]
    wire.call("XDEL", "s", held[1])
    for number in range(15):
        wire.call("XGROUP", "SETID", "s", "g", 0)
        ids = [it for it, _ in wire.call("XREADGROUP", "GROUP", "g", "fast", "STREAMS", "s", ">")[0][1]]
        assert wire.pipeline([("XACK", "s", "g", *ids), ("SETEX", "large", 600, str(number) * 200_000)]) == [3999, "+OK"]
    eventually(lambda: partition(node, "__redis_keys")["log_start_offset"] > 0, "the log of the keys is not shortened", 30)
    expected = {'group_lag{topic="s",group="h"}': 3997, 'group_pending{topic="s",group="h"}': 3, "keys": 2, "connections": 1}
    eventually(lambda: expected.items() <= metrics(node).items(), "the metrics differ", 30)
    state = [("XINFO", "STREAM", "s", "FULL"), ("MGET", "first", "large")]
    before = wire.pipeline(state)
    restart(node)
    assert connect(node.port).pipeline(state) == before


def test_consumer_that_never_acknowledges_gets_an_error(wire, key):
    wire.call("XGROUP", "CREATE", key, "g", 0, "MKSTREAM")
    last = wire.pipeline([("XADD", key, "*", "a", "")] * 100_001)[-1]
    read, ids = ("XREADGROUP", "GROUP", "g", "c", "COUNT", 2**63 - 1, "STREAMS", key, ">"), []
    while not isinstance(reply := wire.call(*read), Error):
        ids += [it for it, _ in reply[0][1]]
    assert len(ids) == 100_000 and reply.text.startswith("OOM the group has 100000 pending entries")
    assert wire.call("XACK", key, "g", *ids) == 100_000
    assert wire.call(*read)[0][1][0][0] == last


def test_trimmed_entries_do_not_stop_a_consumer_that_never_acknowledges(wire, key):
    wire.call("XGROUP", "CREATE", key, "g", 0, "MKSTREAM")
    for _ in range(11):
        wire.pipeline([("XADD", key, "*", "a", "")] * 10_000)
        assert len(wire.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", key, ">")[0][1]) == 10_000
        wire.call("XTRIM", key, "MAXLEN", 10)


def test_full_keyspace_refuses_values_and_evicts_none(node, connect):
    wire, value = connect(node.port), b"x" * 10**6
    replies = [wire.call("SETEX", number, 600, value) for number in range(35)]
    assert replies[:33] == ["+OK"] * 33 and refusal(replies[33]).startswith("OOM the keyspace is full")
    assert wire.call("EXISTS", *range(35)) == 33
    assert "ask for fewer keys" in refusal(wire.call("MGET", *range(35)))
    assert wire.pipeline([("DEL", 0), ("SETEX", 34, 600, value)]) == [1, "+OK"]


def test_subscriber_that_falls_behind_is_disconnected_and_misses_nothing_before(node, connect):
    slow, wire, numbers = connect(node.port), connect(node.port), []
    slow.call("SUBSCRIBE", "news")
    for number in range(120):
        wire.call("PUBLISH", "news", (b"%d" % number).ljust(10**6))
    while not isinstance(reply := slow.read(), Error):
        numbers.append(int(reply[2]))
    assert "fallen behind" in reply.text and slow.file.read() == b""
    assert numbers == list(range(len(numbers)))
    eventually(lambda: wire.call("PUBLISH", "news", "") == 0, "the subscription stays", 30)


# The replies of a client may take a quarter of the memory.
with_16_mib_for_replies = pytest.mark.parametrize("node", ["64MiB"], indirect=True)


@with_16_mib_for_replies
def test_range_that_exceeds_the_memory_is_an_error(node, connect):
    wire = connect(node.port)
    wire.pipeline([("XADD", "s", "*", "a", b"x" * 10**6)] * 30)
    assert "in parts with COUNT" in refusal(wire.call("XRANGE", "s", "-", "+"))
    assert len(wire.call("XRANGE", "s", "-", "+", "COUNT", 5)) == 5


@with_16_mib_for_replies
def test_pending_entries_that_exceed_the_memory_stay_as_they_are(node, connect):
    def state():
        pending = wire.call("XPENDING", "s", "g", "-", "+", 99)
        return [(entry, consumer, count) for entry, consumer, _, count in pending], wire.call("XPENDING", "t", "g")[0]

    wire, read = connect(node.port), ("XREADGROUP", "GROUP", "g", "c")
    ids = wire.pipeline([("XADD", "s", "*", "a", b"x" * 10**6)] * 60)
    wire.pipeline([("XADD", "t", "*", "a", 1), ("XGROUP", "CREATE", "s", "g", 0), ("XGROUP", "CREATE", "t", "g", 0)])
    for _ in range(30):
        wire.call(*read, "COUNT", 1, "STREAMS", "s", ">")
    before = state()
    for words in [
        (*read, "STREAMS", "s", 0),
        (*read, "STREAMS", "t", "s", ">", 0),
        ("XCLAIM", "s", "g", "d", 0, *ids[:30]),
        ("XCLAIM", "s", "g", "d", 0, *ids[30:], "FORCE"),
    ]:
        assert refusal(wire.call(*words)).startswith("OOM the entries are too large"), words[:6]
        assert state() == before, words[:6]
    assert len(wire.call(*read, "COUNT", 5, "STREAMS", "s", 0)[0][1]) == 5
    assert len(wire.call("XCLAIM", "s", "g", "d", 0, *ids[30::6], "FORCE")) == 5
    wire.call("XTRIM", "s", "MAXLEN", 0)
    assert len(wire.call(*read, "STREAMS", "s", 0)[0][1]) == 30


def test_client_that_reads_no_reply_does_not_stop_others(node, connect):
    deaf, wire = connect(node.port), connect(node.port)
    wire.pipeline([("XADD", "s", "*", "a", b"x" * 10**6)] * 3)
    deaf.send(*[("XRANGE", "s", "-", "+")] * 2000)
    for _ in range(50):
        assert wire.call("XREAD", "STREAMS", "s", 0)[0][1]
    status = open(f"/proc/{node.process.pid}/status").read()
    assert int(re.search(r"RssAnon:\s*(\d+)", status)[1]) < 256 << 10


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (("XADD", "KEY", "5-1", "a", 1), "use * instead"),
        (("XADD", "KEY", "5-*", "a", 1), "use * instead"),
        (("XADD", "", "*", "a", 1), "use 1 to 249"),
        (("XADD", ":" * 100, "*", "a", 1), "use 1 to 249"),
        (("XADD", "KEY", "*", "a", b"x" * 2_000_000), "max.message.bytes"),
        (("XGROUP", "CREATE", "KEY", "g" * 256, 0), "255 bytes"),
        (("SETEX", "k" * 1025, 1, 1), "at most 1024"),
        (("SETEX", "value", 1, b"x" * (2**24 + 1)), "at most 16777216"),
        (("SETEX", "value", 1, b"x" * 2**25), "OOM the command exceeds 17 MiB"),
        (("SETEX", "KEY", 1, 1), "WRONGTYPE"),
        (("LPUSH", "KEY", 1), "WRONGTYPE"),
        (("WATCH", "KEY"), "cannot observe a stream"),
        (("SUBSCRIBE", "c" * 1025), "may have 1024 bytes"),
        (("BLPOP", *range(10_001), 0), "at most 10000 keys"),
        (("SELECT", 16), "out of range"),
        (("GEOADD", "places", 1, 2, "a"), "unknown command 'GEOADD': Quipu does not support it"),
        (("a\r\n+OK",), "unknown command 'a  +OK'"),
    ],
    ids=lambda it: it if isinstance(it, str) else "",
)
def test_refused_command_names_the_cause_and_changes_nothing(wire, key, words, text):
    wire.call("XADD", key, "*", "a", 1)
    assert text in refusal(wire.call(*(key if word == "KEY" else word for word in words)))
    assert wire.call("XADD", key, "*", "a", 1).endswith(b"-2")


def test_oversized_entry_does_not_fail_its_pipeline(wire, key):
    replies = wire.pipeline([("XADD", key, "*", "a", b"x" * size) for size in (1, 2_000_000, 1)])
    assert [isinstance(it, Error) for it in replies] == [False, True, False]


def test_oversized_transaction_is_discarded(wire, key):
    replies = wire.pipeline([("MULTI",), *[("XADD", key, "*", "a", b"x" * 10**6)] * 36, ("EXEC",), ("EXISTS", key)])
    assert "exceeds 34 MiB" in refusal(replies[-3]) and refusal(replies[-2]).startswith("EXECABORT") and replies[-1] == 0


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"*2147483648\r\n", "invalid multibulk length"),
        (b"*1\r\n$-5\r\n", "invalid bulk length"),
        (b"*1\r\n:1\r\n", "expected '$', got ':'"),
        (b"*1\r\n$536870913\r\n", "invalid bulk length"),
        (b"x" * 70_000, "too big inline request"),
        (b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nPING\r\n", "not HTTP"),
    ],
    ids=lambda it: it if isinstance(it, str) else "",
)
def test_malformed_request_ends_its_connection_after_the_earlier_replies(wire, data, text):
    wire.socket.sendall(encode("PING") + data)
    assert wire.read() == "+PONG"
    assert text in refusal(wire.read())
    assert wire.file.read() == b""


def test_connection_beyond_the_limit_gets_an_error():
    with servers.quipu(1, "--max-connections", "8") as small, contextlib.ExitStack() as stack:
        replies = [stack.enter_context(contextlib.closing(Raw(small.ports[1]))).call("PING") for _ in range(5)]
    assert replies == ["+PONG"] * 4 + [Error("ERR max number of clients reached")]


def test_development_node_starts_without_the_ports_that_are_in_use(tmp_path):
    with contextlib.ExitStack() as stack:
        for port in (9324, 5672, 6379, 8081):
            # If this fails, another program has the port.
            with contextlib.suppress(OSError):
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
        node = Node(os.environ["QUIPU"], tmp_path)
        node.spawn()
        stack.callback(node.close)
        log = eventually(lambda: "Try" in (text := (tmp_path / "log").read_text()) and text, "the node does not start", 60)
    assert re.findall(r"(\w+) +off, because port (\d+) is in use", log) == [("SQS", "9324"), ("AMQP", "5672"), ("Redis", "6379"), ("schema", "8081")]


def test_time_cannot_select_the_entries_of_a_topic_without_times(server, wire):
    command(server, "topic", "create", "timeless", "--partitions", "1", "--config", "redis.stream.enable=true")
    wire.call("XADD", "timeless", "*", "a", 1)
    for words in [("XTRIM", "timeless", "MINID", 5000), ("XADD", "timeless", "MINID", 5000, "*", "a", 1), ("XRANGE", "timeless", 5000, "+")]:
        assert "LogAppendTime" in refusal(wire.call(*words))
    assert wire.call("XLEN", "timeless") == 1


def test_stream_gets_no_further_partition(server, wire, key):
    wire.call("XADD", key, "*", "a", 1)
    with pytest.raises(AssertionError, match="is a Redis stream"):
        command(server, "topic", "alter", topic_of(key), "--partitions", "2")


def test_escapes_do_not_make_an_entry_too_large(wire, key):
    fields = [b"a", b'"' * 1_000_000]
    added = wire.call("XADD", key, "*", *fields)
    assert wire.call("XRANGE", key, "-", "+") == [[added, fields]]


def test_transaction_does_not_acknowledge_after_a_refused_entry(wire, key):
    added = wire.call("XADD", key, "*", "a", 1)
    wire.pipeline([("XGROUP", "CREATE", key, "g", 0), ("XREADGROUP", "GROUP", "g", "c", "STREAMS", key, ">")])
    replies = wire.pipeline([("MULTI",), ("XADD", f"{key}:out", "*", "a", b"x" * 2_000_000), ("XACK", key, "g", added), ("EXEC",)])[-1]
    assert "max.message.bytes" in refusal(replies)
    assert wire.call("XPENDING", key, "g")[0] == 1


def test_read_of_many_streams_has_one_limit(wire, key):
    wire.call("XADD", key, "*", "a", b"x" * 1_000_000)
    assert "too large for one reply" in refusal(wire.call("XREAD", "STREAMS", *[key] * 1000, *[0] * 1000))


@pytest.mark.parametrize("takes_turns", [False, True])
def test_full_disk_refuses_writes_and_serves_reads_and_trims(tmp_path, connect, takes_turns):
    def call_without_room(*words):
        """The node frees some space when it seals a segment."""
        with contextlib.suppress(OSError), open(f"/proc/{node.process.pid}/root{tmp_path}/data/other", "ab", buffering=0) as file:
            while True:
                file.write(bytes(4096))
        return wire.call(*words)

    port = free_port()
    node = Node(on_small_disk(tmp_path, 400), tmp_path, arguments=("dev", *servers.flags(port)))
    node.spawn()
    with contextlib.closing(node):
        node.wait()
        wire, add, stored = connect(port), ("XADD", "s", "*", "a", b"\xff" * 500_000), 0
        assert wire.pipeline([("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM"), ("SETEX", "kept", 600, 1)]) == ["+OK"] * 2
        if takes_turns:
            assert wire.pipeline([("MULTI",), ("INCR", "n"), ("XLEN", "s"), ("EXEC",)])[-1] == [1, 0]
        while not isinstance(reply := wire.call(*add), Error):
            stored += 1
        assert reply.text.startswith("OOM")
        for write in [("SETEX", "value", 600, b"x" * 10**6), ("XGROUP", "CREATECONSUMER", "s", "g", "{:0255}")]:
            attempts = (call_without_room(*(it.format(number) if isinstance(it, str) else it for it in write)) for number in range(10**5))
            assert next(it for it in attempts if isinstance(it, Error)).text.startswith("OOM")
        assert wire.pipeline([("XLEN", "s"), ("GET", "kept"), ("XTRIM", "s", "MAXLEN", 1), ("XLEN", "s")]) == [stored, b"1", stored - 1, 1]
        eventually(lambda: not isinstance(wire.call(*add), Error), "the trim frees no space", 60)


def test_a_stuck_group_has_a_lag_wherever_other_groups_have_one(node, connect):
    wire = connect(node.port)
    wire.call("XGROUP", "CREATE", "jobs:new", "g", 0, "MKSTREAM")
    wire.pipeline([("XADD", "jobs:new", "*", "n", number) for number in range(50)])
    held = [it for it, _ in wire.call("XREADGROUP", "GROUP", "g", "c", "COUNT", 5, "STREAMS", "jobs:new", ">")[0][1]]
    wire.call("XACK", "jobs:new", "g", *held[:2])
    wire.call("XTRIM", "jobs:new", "MAXLEN", 30)

    def read(path):
        return urllib.request.urlopen(f"http://127.0.0.1:{node.http}{path}").read().decode()

    figures = dict(re.findall(r'^quipu_(\w+){topic="jobs_._new",group="jobs_._new.g"} (\S+)$', read("/metrics"), re.MULTILINE))
    assert [figures[name] for name in ["queue_length", "messages_consumed_total", "messages_lost_total"]] == ["30", "2", "15"]
    assert float(figures["queue_age_seconds"]) > 0
    [listed] = json.loads(command(node, "group", "list", "--json"))
    assert (listed["group"], listed["kind"], listed["lag"], listed["lost"]) == ("jobs_._new.g", "stream", 30, 15)
    assert "jobs_._new.g" in command(node, "top", "--once")
    [row] = json.loads(read("/api/v1/groups"))["items"]
    assert (row["lag"], row["in_flight"], row["lost"]) == (30, 3, 15)
    assert "Pending" in read("/groups/jobs_._new.g")


def test_due_job_keeps_its_room_while_another_worker_fills_the_keyspace(connect):
    with servers.quipu(3) as cluster:
        command(cluster, "cluster", "config", "--set=quipu.keyspace.max.bytes=1MiB")
        for port in cluster.ports.values():
            scheduler, worker, job = connect(port), connect(port), "j" * 50_000
            worker.pipeline([("FLUSHALL",), ("ZADD", "schedule", 1, job), ("LPUSH", "q", 1), ("RPOP", "q")])
            assert scheduler.call("ZREM", "schedule", job) == 1
            assert refusal(worker.pipeline([("LPUSH", "q", "c" * 5000)] * 250)[-1]).startswith("OOM")
            waiting = scheduler.call("LLEN", "q")
            assert scheduler.call("LPUSH", "q", job + "enqueued_at") == waiting + 1
            assert refusal(scheduler.call("LPUSH", "q", "c" * 1000)).startswith("OOM")


def test_large_values_and_messages_pass_through_each_node(connect):
    with servers.quipu(3) as cluster:
        value = b"v" * (16 << 20)
        for port in cluster.ports.values():
            subscriber, client = connect(port), connect(port)
            subscriber.call("SUBSCRIBE", port)
            assert client.pipeline([("MULTI",), ("LPUSH", "q", value), ("PUBLISH", port, value), ("EXEC",)])[-1] == [1, 1]
            assert subscriber.read()[2] == value and client.call("BRPOP", "q", 1)[1] == value


def test_large_transactions_of_one_host_take_turns(server, connect):
    commands = [("MULTI",), ("SET", "a", b"v" * (16 << 20)), ("SET", "b", b"v" * (16 << 20)), ("EXEC",)]
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda it: it.pipeline(commands)[-1], [connect(server.ports[1]) for _ in range(4)])) == [["+OK"] * 2] * 4
    assert connect(server.ports[1]).call("DEL", "a", "b") == 2

"""Programs with redis-py, and blocking reads. They pass on Redis too."""

import secrets

import pytest
import redis

from raw import Error, encode
from servers import eventually

HOUR_MS = 3_600_000


def entries_of(reply):
    """The shape of the reply depends on the protocol."""
    if isinstance(reply, dict):
        return [entry for [entries] in reply.values() for entry in entries]
    return [entry for _, entries in reply or [] for entry in entries]


def block(wire, *command):
    """The reply to PING leaves the server only when the next command waits or has ended."""
    wire.send(("PING",), command)
    assert wire.read() == "+PONG"


def test_worker_reads_and_acknowledges(client, key):
    assert client.xgroup_create(key, "workers", id="0", mkstream=True)
    with pytest.raises(redis.ResponseError, match="^BUSYGROUP Consumer Group name already exists$"):
        client.xgroup_create(key, "workers", id="0", mkstream=True)
    ids = [client.xadd(key, {"job": number}, maxlen=1000, approximate=True) for number in range(15)]
    batches = [entries_of(client.xreadgroup("workers", "one", {key: ">"}, count=10, block=50)) for _ in range(3)]
    assert [len(batch) for batch in batches] == [10, 5, 0]
    assert batches[0] + batches[1] == [(it, {"job": str(number)}) for number, it in enumerate(ids)]
    assert client.xack(key, "workers", *ids) == 15
    assert (client.xpending(key, "workers")["pending"], client.xlen(key)) == (0, 15)


def test_worker_claims_the_entries_of_a_dead_one(client, key):
    ids = [client.xadd(key, {"job": number}) for number in range(3)]
    client.xgroup_create(key, "workers", id="0")
    client.xreadgroup("workers", "dead", {key: ">"})
    eventually(lambda: client.xpending_range(key, "workers", "-", "+", 1, idle=100), "the idle time does not grow", 30)
    stale = [it["message_id"] for it in client.xpending_range(key, "workers", "-", "+", 10) if it["time_since_delivered"] >= 100]
    assert client.xclaim(key, "workers", "alive", HOUR_MS, stale) == []
    assert [it for it, _ in client.xclaim(key, "workers", "alive", 100, stale)] == ids
    pending = client.xpending_range(key, "workers", "-", "+", 10)
    assert [(it["consumer"], it["times_delivered"]) for it in pending] == [("alive", 2)] * 3


def test_producer_sees_the_length_and_trims(client, key):
    with client.pipeline() as pipeline:
        for number in range(1234):
            pipeline.xadd(key, {"n": number}, maxlen=500)
        ids = pipeline.execute()
    assert client.xinfo_stream(key)["length"] == 534
    assert client.xtrim(key, maxlen=250) == 200
    assert client.xtrim(key, maxlen=250, approximate=False) == 84
    assert [it for it, _ in client.xrange(key)] == ids[-250:]


def test_key_makes_a_handler_idempotent(client, key):
    handled = []
    for job in ["a", "b", "a"]:
        if not client.exists(f"{key}:{job}"):
            handled.append(job)
            client.setex(f"{key}:{job}", 3600, "done")
    assert (handled, client.get(f"{key}:a"), client.get(f"{key}:c")) == (["a", "b"], "done", None)
    assert client.set(key, 1, px=50, nx=True)
    eventually(lambda: client.set(key, 2, ex=60, nx=True), "the key does not expire", 30)
    assert client.mget(key, f"{key}:c") == ["2", None]


def test_scan_returns_each_key(client, key):
    names = {f"{key}:{number}" for number in range(200)}
    with client.pipeline(transaction=False) as pipeline:
        for name in names:
            pipeline.setex(name, 60, "")
        pipeline.xadd(f"{key}:{{é}} stream", {"a": 1}).execute()
    assert set(client.scan_iter(f"{key}:*", 20, "string")) == names
    assert list(client.scan_iter(f"{key}:*", 20, "stream")) == [f"{key}:{{é}} stream"]


def test_ranges_longer_than_a_page_are_whole(client, key):
    with client.pipeline(transaction=False) as pipeline:
        for _ in range(90):
            pipeline.xadd(key, {"data": secrets.token_hex(60_000)})
        ids = pipeline.execute()
    entries = client.xrange(key)
    assert [it for it, _ in entries] == ids
    assert client.xrevrange(key) == entries[::-1]
    assert client.xrevrange(key, count=50) == entries[::-1][:50]


def test_pipeline_may_be_sent_before_any_reply_is_read(wire):
    count, word = 200, b"x" * 50_000
    wire.socket.sendall(encode("ECHO", word) * count)
    assert all(wire.read() == word for _ in range(count))


def test_blocked_read_sees_a_new_stream(connect, key):
    reader, writer = connect(), connect()
    block(reader, "XREAD", "BLOCK", 0, "STREAMS", f"{key}:other", key, 0, 0)
    added = writer.call("XADD", key, "*", "a", 1)
    assert reader.read() == [[key.encode(), [[added, [b"a", b"1"]]]]]


def test_blocked_read_of_new_entries_skips_old_ones(connect, key):
    reader, writer = connect(), connect()
    old = writer.call("XADD", key, "*", "a", "old")
    assert reader.call("XREAD", "BLOCK", 20, "STREAMS", key, "$") == "*-1"
    block(reader, "XREAD", "BLOCK", 0, "STREAMS", key, old)
    added = writer.call("XADD", key, "*", "a", "new")
    assert reader.read() == [[key.encode(), [[added, [b"a", b"new"]]]]]


def test_each_blocked_consumer_gets_one_entry(connect, wire, key):
    wire.call("XGROUP", "CREATE", key, "g", "$", "MKSTREAM")
    readers = [connect() for _ in range(20)]
    for number, reader in enumerate(readers):
        block(reader, "XREADGROUP", "GROUP", "g", number, "COUNT", 1, "BLOCK", 0, "STREAMS", key, ">")
    ids = wire.pipeline([("XADD", key, "*", "a", 1)] * 20)
    assert sorted(reader.read()[0][1][0][0] for reader in readers) == sorted(ids)


def test_consumer_that_has_left_takes_no_entry(connect, wire, key):
    wire.call("XGROUP", "CREATE", key, "g", "$", "MKSTREAM")
    reader = connect()
    block(reader, "XREADGROUP", "GROUP", "g", "gone", "BLOCK", 0, "STREAMS", key, ">")
    reader.socket.shutdown(1)
    reader.file.read()
    wire.call("XADD", key, "*", "a", 1)
    assert len(wire.call("XREADGROUP", "GROUP", "g", "here", "STREAMS", key, ">")[0][1]) == 1


@pytest.mark.parametrize("removal", [("DEL", "KEY"), ("XGROUP", "DESTROY", "KEY", "g")], ids=["stream", "group"])
def test_removal_ends_a_blocked_read(connect, wire, key, removal):
    wire.call("XGROUP", "CREATE", key, "g", "$", "MKSTREAM")
    reader = connect()
    block(reader, "XREADGROUP", "GROUP", "g", "c", "BLOCK", 0, "STREAMS", key, ">")
    assert wire.call(*(key if word == "KEY" else word for word in removal)) == 1
    assert reader.read().text.startswith(("UNBLOCKED", "NOGROUP"))


def test_transaction_with_an_error_does_nothing(wire, key):
    replies = wire.pipeline([("MULTI",), ("XADD", key, "*", "a", 1), ("XLEN",), ("MULTI",), ("EXEC",), ("EXISTS", key)])
    assert replies[:2] + replies[3:] == [
        "+OK",
        "+QUEUED",
        Error("ERR MULTI calls can not be nested"),
        Error("EXECABORT Transaction discarded because of previous errors."),
        0,
    ]
    assert wire.pipeline([("MULTI",), ("XREAD", "BLOCK", 0, "STREAMS", key, 0), ("EXEC",)])[-1] == ["*-1"]


def test_typed_lines_are_commands(wire):
    wire.socket.sendall(b'ping\necho "a b"\r\nquit\r\nping\r\n')
    assert wire.file.read() == b"+PONG\r\n$3\r\na b\r\n+OK\r\n"

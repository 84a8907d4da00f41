"""Clients that leave while their commands for keys and streams wait for a majority."""

import contextlib
import signal
import socket
import time

import pytest

import servers
from raw import Raw
from servers import eventually, pause

pytestmark = pytest.mark.timeout(240)
PAUSE_SECONDS = 2
# A write fails after 15 seconds without a majority.
FAILURE_SECONDS = 18


@pytest.fixture(scope="module")
def server():
    with servers.quipu(3) as started:
        yield started


@pytest.fixture
def wire(server):
    server.cluster.wait_until_healthy()
    with contextlib.closing(Raw(server.ports[1])) as opened:
        yield opened


def send_and_leave(server, *commands, seconds=PAUSE_SECONDS):
    """Returns the bytes that the node writes until it closes the connection."""
    leader = server.settled_leader("__redis_keys")
    followers = [node.process for number, node in server.cluster.nodes.items() if number != leader]
    with contextlib.closing(Raw(server.ports[leader])) as leaving:
        assert leaving.call("SET", "warm", 1) == "+OK"
        try:
            for process in followers:
                pause(process)
            leaving.send(*commands)
            leaving.socket.shutdown(socket.SHUT_WR)
            time.sleep(seconds)
        finally:
            for process in followers:
                process.send_signal(signal.SIGCONT)
        return leaving.file.read()


@pytest.mark.parametrize("order", ["remove add", "script add", "add script", "pop add", "add pop"])
def test_transaction_with_a_stream_runs_to_its_end(server, wire, key, order):
    stream = f"{key}:stream"
    commands = {
        "add": ("XADD", stream, "*", "job", "payload"),
        "remove": ("LREM", key, 1, "payload"),
        "script": ("EVAL", "return redis.call('LREM', KEYS[1], 1, 'payload')", 1, key),
        "pop": ("LPOP", key),
    }
    assert wire.pipeline([commands["add"], ("RPUSH", key, "payload")])[1] == 1
    output = send_and_leave(server, ("MULTI",), *map(commands.get, order.split()), ("EXEC",))
    assert wire.call("XLEN", stream) == 2
    if "pop" in order:
        assert output.count(b"$") < 2, "the client has the whole reply"
        eventually(lambda: wire.call("LRANGE", key, 0, -1) == [b"payload"], "the job does not return", 30)
    else:
        assert wire.call("LLEN", key) == 0


@pytest.mark.parametrize("in_transaction", [False, True])
def test_entry_stays_pending_after_a_write_that_was_given_up(server, wire, key, in_transaction):
    stream = f"{key}:stream"
    entry = wire.call("XADD", stream, "*", "job", "payload")
    group = [("XGROUP", "CREATE", stream, "g", 0), ("XREADGROUP", "GROUP", "g", "c", "STREAMS", stream, ">")]
    assert wire.pipeline([("RPUSH", key, "first"), *group])[0] == 1
    acknowledge = ("XACK", stream, "g", entry)
    rest = [("MULTI",), acknowledge, ("EXEC",)] if in_transaction else [acknowledge]
    send_and_leave(server, ("EVAL", "redis.call('RPUSH', KEYS[1], 'payload')", 1, key), *rest, seconds=FAILURE_SECONDS)
    # A node that is cut off closes its connections.
    server.cluster.wait_until_healthy()
    with contextlib.closing(Raw(server.ports[1])) as later:
        assert later.call("XPENDING", stream, "g")[0] == 1


def test_all_commands_of_a_client_that_has_left_run_except_its_pops(server, wire, key):
    script = ("EVAL", "redis.call('RPUSH', KEYS[1], 'b')", 1, key)
    send_and_leave(server, ("RPUSH", key, "a"), script, ("BLPOP", key, 0), ("RPUSH", key, "c"))
    eventually(lambda: wire.call("LRANGE", key, 0, -1) == [b"a", b"b", b"c"], "a write is missing", 30)


def test_idle_client_does_not_delay_a_stop():
    with servers.quipu(3) as own, contextlib.closing(Raw(own.ports[1])) as idle:
        assert idle.pipeline([("RPUSH", "q", "." * 500_000), ("RPOP", "q")])[0] == 1
        node = own.cluster.nodes[1]
        node.process.terminate()
        assert node.process.wait(60) == 0
        assert "unfinished commands" not in (node.data / "log").read_text()


def test_stopping_node_waits_for_a_client_that_has_taken_entries(server, wire, key):
    ids = wire.pipeline([("XADD", key, "*", "job", "." * 100_000)] * 10)
    process = server.cluster.nodes[2].process
    with contextlib.closing(Raw(server.ports[2])) as slow:
        slow.send(("MULTI",), ("XRANGE", key, "-", "+"), ("XTRIM", key, "MAXLEN", 0), ("EXEC",))
        eventually(lambda: wire.call("XLEN", key) == 0, "the transaction does not run", 30)
        process.terminate()
        # The node closes any other socket after two seconds.
        time.sleep(4)
        slow.send(("PING",))
        entries, _ = [slow.read() for _ in range(4)][-1]
    assert [it[0] for it in entries] == ids
    assert process.wait(60) == 0

"""Stops and kills Quipu between the random steps of the other two differential tests.

Redis runs on, and its client only connects again. After each start, all keys, streams and groups
must be equal. $REDIS_SEEDS selects seeds as FIRST:END.
"""

import contextlib
import os

import pytest

import servers
import test_differential as streams
import test_keyspace_differential as keyspace
from brokers import Node
from raw import Raw

SEEDS = range(*map(int, os.environ.get("REDIS_SEEDS", "0:2").split(":")))
# Each seed has these ends, in a random order.
ENDS = ["close", "close", "kill", "kill", "kill"]
MAX_STEPS = 80


@pytest.fixture(scope="module")
def reference():
    with servers.redis("--hz", "500") as started:
        yield started.ports[1]


@pytest.fixture
def node(tmp_path, reference):
    with contextlib.closing(Raw(reference)) as redis:
        redis.call("FLUSHALL")
    port = servers.free_port()
    started = Node(os.environ["QUIPU"], tmp_path, arguments=("dev", *servers.flags(port)))
    started.port = port
    started.spawn()
    with contextlib.closing(started):
        started.wait()
        yield started
        servers.brokers.check_log(started)


def lives(node, reference, random, connect):
    """Yields new connections to both servers for each life of the node, which ends while they are open."""
    for end in [*random.sample(ENDS, len(ENDS)), None]:
        with contextlib.ExitStack() as stack:
            yield [stack.enter_context(contextlib.closing(connect(port))) for port in (node.port, reference)]
            if end:
                getattr(node, end)()
                node.spawn()
                node.wait()


@pytest.mark.parametrize("seed", SEEDS)
def test_streams_and_their_transactions_survive(node, reference, seed):
    commands = streams.Commands(seed)
    keys = commands.streams + commands.values
    state = [("XINFO", "STREAM", key, "FULL", "COUNT", 0) for key in commands.streams]
    state += [(name, key) for name in ("TYPE", "TTL", "GET") for key in keys]
    for life, wires in enumerate(lives(node, reference, commands.random, lambda port: Raw(port, 2 + seed % 2))):
        streams.compare(*wires, commands, state, False, f"{life}/start")
        for step in range(commands.random.randrange(MAX_STEPS)):
            streams.compare(*wires, commands, commands.pipeline(), commands.random.random() < 0.4, f"{life}/{step}")
        # A start must neither repeat nor lose a part of the last transaction.
        additions = [("XADD", key, "*", "life", life) for key in commands.streams]
        last = [commands.for_key(), *additions, ("SET", commands.values[1], life), commands.for_stream()]
        streams.compare(*wires, commands, last, True, f"{life}/end")


@pytest.mark.parametrize("seed", SEEDS)
def test_keys_survive(node, reference, seed):
    def compare(pipeline):
        for found, expected in zip(*(keyspace.exchange(wire, pipeline) for wire in wires), strict=True):
            assert found == expected, f"life {life}: {pipeline}"

    commands = keyspace.Commands(seed)
    state = [[name, key, *rest] for key in keyspace.KEYS for name, *rest in keyspace.READS]
    life, wires = 0, []
    for connected in lives(node, reference, commands.random, lambda port: keyspace.Wire(port, 2 + seed % 2)):
        life, wires = life + 1, connected
        for database in (15, 1, 0):
            compare([["select", database], ["keys", "*"], *state])
        # A client of Redis must expect to lose its scripts with the server.
        compare([["script", "flush"], ["script", "load", keyspace.CALL]])
        for _ in range(commands.random.randrange(MAX_STEPS)):
            compare(commands.pipeline())

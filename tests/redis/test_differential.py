"""Sends the same random commands to Quipu and to Redis, and compares the replies.

Quipu gets each pipeline first, and Redis then adds the entries with Quipu's ids. Replies therefore
need no translation, and Redis checks that the ids increase. $REDIS_SEEDS selects seeds as FIRST:END.
"""

import contextlib
import os
import random
import time

import pytest

import servers
from raw import Error, Raw

SEEDS = range(*map(int, os.environ.get("REDIS_SEEDS", "0:12").split(":")))
STEPS = 400
HOUR_MS = 3_600_000
NOW = int(time.time())
# Quipu's lag is exact where Redis has none, and its check is separate.
UNCOMPARED = {b"radix-tree-keys", b"radix-tree-nodes", b"entries-read", b"lag", b"idle", b"seen-time"}
INVALID = """
    XADD K MAXLEN -1 * a b; XADD K * a; XADD K * a b c; XADD K x a b; XADD K MAXLEN x * a b
    XADD K MAXLEN 1 MINID 1 * a b; XADD K MAXLEN 1 LIMIT 1 * a b; XADD K LIMIT 1 * a b
    XADD K NOMKSTREAM MAXLEN 1; XTRIM K MAXLEN; XTRIM K LENGTH 1; XTRIM K MINID -; XTRIM K MAXLEN 01
    XTRIM K MAXLEN ~ 1 LIMIT -1; XRANGE K a +; XRANGE K (- +; XRANGE K - (0-0; XRANGE K - + COUNT
    XRANGE K (18446744073709551615-18446744073709551615 +; XRANGE K 18446744073709551616 +
    XREAD STREAMS K >; XREAD STREAMS K K 0; XREAD COUNT 1 BLOCK 1; XREAD BLOCK -1 STREAMS K 0
    XREAD BLOCK x STREAMS K 0; XREAD NOACK STREAMS K 0; XREAD GROUP g c STREAMS K 0; XREAD STREAMS K +
    XREADGROUP GROUP g c STREAMS K $; XREADGROUP COUNT 1 COUNT 1 STREAMS K >; XACK K g x; XDEL K -
    XREADGROUP GROUP g c STREAMS K K >; XGROUP CREATE K h x; XGROUP CREATE K h 0 x; XGROUP x; XGROUP DESTROY K
    XGROUP CREATE K h 0 ENTRIESREAD -2; XGROUP SETID K g 0 MKSTREAM; XINFO x; XINFO GROUPS K g; XINFO STREAM K x
    XPENDING K g -; XPENDING K g - + x; XPENDING K g IDLE 1 - +; XPENDING K g x + 1; XCLAIM K g c x 1
    XCLAIM K g c 0 1 x; XCLAIM K g c 0 1 IDLE x; XAUTOCLAIM K g c x 0; XAUTOCLAIM K g c 0 0 COUNT 0
    XAUTOCLAIM K g c 0 0 x; XAUTOCLAIM K g c 0 0 COUNT 9223372036854775807; XLEN; XLEN K K; GET; EXEC; DISCARD
    SET V 1 EX 0; SET V 1 EX x; SET V 1 EX 1 NX XX; SET V 1 EX 1 KEEPTTL; SET V 1 EX; SETEX V -1 1
    SET V 1 EX 9223372036854775807; EXPIRE V x; EXPIRE V 1 x; EXPIRE V 1 NX GT; EXPIRE V 1 GT LT; SCAN x
    SCAN 0 COUNT 0; PING a b; HELLO 4; HELLO x; CLIENT x; CLIENT SETNAME; SELECT x
"""


@pytest.fixture(scope="module")
def reference():
    with servers.redis() as started:
        yield started


def masked(value):
    """Removes times, and the fields in which the servers differ."""
    if isinstance(value, dict):
        return {name: None if name in UNCOMPARED else masked(it) for name, it in value.items()}
    if isinstance(value, list):
        names = [None, *value]
        return [None if isinstance(name, bytes) and name in UNCOMPARED else masked(it) for name, it in zip(names, value, strict=False)]
    return "time" if isinstance(value, int) and value > 10**12 else value


def comparable(command, reply):
    if command[0] == "XPENDING" and len(command) > 3 and isinstance(reply, list):
        return [[entry, consumer, idle // HOUR_MS, count] for entry, consumer, idle, count in reply]
    if command[0] in ("TTL", "PTTL") and isinstance(reply, int) and reply > 0:
        return round(reply / (1000 if command[0] == "TTL" else 10**6))
    return masked(reply)


class Commands:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.streams = [f"s{seed}:a", f"s{seed}-b"]
        self.values = [f"v{seed}:{it}" for it in range(3)]
        self.ids = {key: [] for key in self.streams}

    def pick(self, *choices):
        return self.random.choice(choices)

    def maybe(self, *words, chance=0.4):
        return words if self.random.random() < chance else ()

    def id(self, key):
        known = self.ids.get(key)
        if not known or self.random.random() < 0.05:
            return self.pick("0", "0-1", "5-3")
        ms, sequence = map(int, self.random.choice(known[-25:]).split(b"-"))
        near = [ms, ms + 1, ms - 1, f"{ms}-{sequence + 1}", f"{ms + 1}-{sequence}", f"{ms - 1}-{sequence}", f"{ms}-99999"]
        return self.pick(*near) if self.random.random() < 0.25 else f"{ms}-{sequence}"

    def some_ids(self, key):
        return list(dict.fromkeys(self.id(key) for _ in range(self.pick(1, 2, 6))))

    def bounds(self, key):
        return [self.pick(edge, edge, self.id(key), f"({self.id(key)}".replace("(0", "(1")) for edge in "-+"]

    def trim(self, key):
        return self.pick(("MAXLEN", self.pick(0, 3, 20, 40)), ("MAXLEN", "=", 15), ("MINID", self.id(key)))

    def fields(self):
        return [self.pick("a", "b", "", 'é"\n', b"\xff\0") for _ in range(2 * self.pick(1, 1, 2, 3))]

    def for_stream(self):
        key = self.pick(*self.streams) if self.random.random() < 0.97 else self.values[0]
        keys = self.pick([key], [key], self.streams)
        group, consumer, maybe, pick = self.pick("g", "g", "h:1"), self.pick("c", "d", "e"), self.maybe, self.pick
        count, idle = maybe("COUNT", pick(1, 2, 5), chance=0.7), pick(0, 0, HOUR_MS)
        place, read = pick("0", "$", self.id(key), self.id(key)), ("XREADGROUP", "GROUP", group, consumer, *count)
        claim_options = [*maybe("IDLE", 2 * HOUR_MS), *maybe("RETRYCOUNT", 7, chance=0.1), *maybe("FORCE"), *maybe("JUSTID")]
        adds = ["NOMKSTREAM"] if key not in self.streams else maybe("NOMKSTREAM", chance=0.1)
        weighted = [
            (30, ("XADD", key, *adds, *maybe(*self.trim(key), chance=0.06), "*", *self.fields())),
            (10, (*read, *maybe("NOACK", chance=0.1), "STREAMS", *keys, *[">"] * len(keys))),
            (3, (*read, "STREAMS", *keys, *[pick("0", ">", self.id(it)) for it in keys])),
            (4, ("XREAD", *count, "STREAMS", *keys, *[pick("0", "$", self.id(it), self.id(it)) for it in keys])),
            (4, ("XRANGE", key, *self.bounds(key), *pick(count, count, count, ("COUNT", 0)))),
            (4, ("XREVRANGE", key, *self.bounds(key)[::-1], *count)),
            (6, ("XACK", key, group, *self.some_ids(key))),
            (4, ("XDEL", key, *self.some_ids(key))),
            (1, ("XTRIM", key, *self.trim(key))),
            (2, ("XLEN", key)),
            (3, ("XGROUP", "CREATE", key, group, place, *maybe("MKSTREAM", chance=0.5 * (key in self.streams)))),
            (1, ("XGROUP", "SETID", key, group, place)),
            (0.3, ("XGROUP", "DESTROY", key, group)),
            (1, ("XGROUP", pick("CREATECONSUMER", "DELCONSUMER"), key, group, consumer)),
            (2, ("XPENDING", key, group)),
            (4, ("XPENDING", key, group, *maybe("IDLE", idle), *self.bounds(key), pick(0, 2, 100), *maybe(consumer))),
            (4, ("XCLAIM", key, group, consumer, idle, *self.some_ids(key), *claim_options)),
            (3, ("XAUTOCLAIM", key, group, consumer, idle, self.bounds(key)[0], *count, *maybe("JUSTID"))),
            (4, ("XINFO", *pick(("STREAM", key), ("STREAM", key, "FULL", *count), ("GROUPS", key), ("CONSUMERS", key, group)))),
        ]
        weights, commands = zip(*weighted, strict=True)
        return self.random.choices(commands, weights)[0]

    def for_key(self):
        value, any_key, pick, maybe = self.pick(*self.values), self.pick(*self.values, *self.streams), self.pick, self.maybe
        seconds = 1000 * self.random.randrange(1, 10**6)
        return pick(
            ("SET", value, pick("", "x", b"\xff"), "EX", seconds, *maybe(pick("NX", "XX")), *maybe("GET")),
            ("SET", value, "kept", "XX", "KEEPTTL"),
            pick(("SETEX", value, seconds, "y"), ("PSETEX", value, 1000 * seconds, "z")),
            ("EXPIRE", value, pick(seconds, seconds, 0), *maybe(pick("NX", "XX", "GT", "LT"))),
            ("EXPIRE", pick(*self.streams), pick(*[seconds] * 9, 0), *maybe(pick("NX", "XX", "GT", "LT"))),
            pick(("PERSIST", pick(*self.streams)), ("EXPIREAT", any_key, NOW + seconds), ("PEXPIREAT", any_key, 1000 * (NOW + seconds))),
            (pick("GET", "TTL", "PTTL", "TYPE"), any_key),
            (pick("MGET", "EXISTS"), any_key, value, *maybe(value)),
            ("DEL", value, *maybe(any_key, chance=0.1)),
        )

    def pipeline(self):
        return [self.for_key() if self.random.random() < 0.15 else self.for_stream() for _ in range(self.pick(1, 1, 2, 8))]


def exchange(wire, commands, is_transaction):
    return wire.pipeline([("MULTI",), *commands, ("EXEC",)])[-1] if is_transaction else wire.pipeline(commands)


def exchange_as_since_7_2(redis, commands, replies, is_transaction):
    """A read creates its consumer even without entries, which the reference does not do itself."""
    extended, places = [], []
    for command, reply in zip(commands, replies, strict=True):
        places.append(len(extended))
        extended.append(command)
        if command[0] == "XREADGROUP" and not isinstance(reply, Error):
            sources = command[command.index("STREAMS") + 1 :]
            extended += [("XGROUP", "CREATECONSUMER", key, *command[2:4]) for key in sources[: len(sources) // 2]]
    answers = exchange(redis, extended, is_transaction)
    return [answers[place] for place in places]


def check_lags(quipu, redis, key):
    groups = quipu.call("XINFO", "GROUPS", key)
    for group in [] if isinstance(groups, Error) else groups:
        fields = group if isinstance(group, dict) else dict(zip(group[::2], group[1::2], strict=True))
        assert fields[b"lag"] == len(redis.call("XRANGE", key, b"(" + fields[b"last-delivered-id"], "+"))


def compare(quipu, redis, commands, pipeline, is_transaction, step):
    replies, mapped = exchange(quipu, pipeline, is_transaction), []
    for command, reply in zip(pipeline, replies, strict=True):
        is_added = command[0] == "XADD" and isinstance(reply, bytes)
        mapped.append([reply if is_added and word == "*" else word for word in command])
        if is_added:
            commands.ids[command[1]].append(reply)
    references = exchange_as_since_7_2(redis, mapped, replies, is_transaction)
    for command, found, expected in zip(pipeline, replies, references, strict=True):
        assert comparable(command, found) == comparable(command, expected), f"step {step}: {command} in {mapped}"


@pytest.mark.parametrize("seed", SEEDS)
def test_random_commands_get_the_same_replies(server, reference, seed):
    commands = Commands(seed)
    with contextlib.ExitStack() as stack:
        quipu, redis = (stack.enter_context(contextlib.closing(Raw(it.ports[1], 2 + seed % 2))) for it in (server, reference))
        for step in range(STEPS):
            compare(quipu, redis, commands, commands.pipeline(), commands.random.random() < 0.2, step)
        for key in commands.streams:
            check_lags(quipu, redis, key)
        pattern = ("KEYS", f"[sv]{seed}[-:]*")
        assert sorted(quipu.call(*pattern)) == sorted(redis.call(*pattern))


def test_invalid_commands_get_the_same_errors(connect, reference, key):
    lines = [line.split() for line in INVALID.replace("\n", ";").split(";") if line.strip()]
    commands = [[{"K": key, "V": f"{key}:v"}.get(word, word) for word in line] for line in lines]
    replies = []
    for wire in (connect(), connect(reference.ports[1])):
        wire.call("XGROUP", "CREATE", key, "g", 0, "MKSTREAM")
        replies.append(wire.pipeline(commands))
    assert all(isinstance(reply, Error) for reply in replies[1])
    assert [it for it in zip(lines, *replies, strict=True) if it[1] != it[2]] == []

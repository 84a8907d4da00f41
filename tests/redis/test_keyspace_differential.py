"""Sends the same random commands, transactions and scripts to Quipu's keyspace and to Redis.

Some commands get a wrong word or a key of another type, so the errors are compared too.
$REDIS_SEEDS selects seeds as FIRST:END.
"""

import contextlib
import hashlib
import os
import random
import re
import time

import pytest

import servers
from raw import Error, Raw

SEEDS = range(*map(int, os.environ.get("REDIS_SEEDS", "0:4").split(":")))
STEPS = 250
# Expiries are multiples of this many seconds, so the duration of the test does not change a reply.
PERIOD = 10_000
NOW = int(time.time())
CALL = "return redis.pcall(unpack(ARGV))"
CALL_HASH = hashlib.sha1(CALL.encode()).hexdigest()

# Braces hold alternatives. A capital letter is a key: a string (T), a counter (C), a list (L), a
# hash (H), a set (S), a sorted set (Z), or any of them (K). WORDS has the other placeholders.
GROWING = """
    {lpush|rpush} L M M {M M M M|}; {hset|hmset} H M {M|N} {M N M F|}; sadd S M M {M M M|}; set T M; set C N
    zadd Z F M F M {F M F M|}
"""
GENERAL = """
    {get|getdel|strlen} T; {getset|setnx|append} T M; set K M {nx|xx|} {get|} {ex SECONDS|px MS|exat AT|keepttl|}
    {setex T SECONDS|psetex T MS} M; getex T {ex SECONDS|pxat MSAT|persist|}; {mset|msetnx} T M {C N|}; mget K K T
    {getrange|substr} T N N; setrange T N M; {incr|decr} C; {incrby|decrby} C {N|HUGE}; getbit T U; setbit T U {0|1}
    bitcount T {N N {bit|byte|}|}; bitfield_ro T get FIELD U
    bitfield T {overflow {sat|wrap|fail}|} {set|incrby} FIELD {U|#1} {N|200|70000|-200} {get FIELD U|}
    {del|unlink|exists|touch} K {K|}; {type|persist|ttl|pttl|expiretime|pexpiretime} K; {rename|renamenx} {L L|H H|S S|Z Z|T K}
    {expire K {SECONDS|0}|pexpire K MS|expireat K AT|pexpireat K {MSAT|1}} {nx|xx|gt|lt|||}; keys PATTERN; dbsize
    {lpushx|rpushx} L M; {lpop|rpop} L {N|}; llen L; lindex L N; {lrange|lrange|ltrim} L N N; {lset|lrem} L N M
    linsert L {before|after} M M; lpos L M {rank N|} {count N|} {maxlen U|}; rpoplpush L L; lmove L L SIDE SIDE
    lmpop {1 L|2 L L} SIDE {count N|}; {hget|hexists|hstrlen} H M; {hdel|hmget} H M M; {hlen|hgetall|hkeys|hvals} H
    hsetnx H M M; hincrby H M {N|HUGE}; {srem|smismember} S M M; sismember S M; {scard|smembers} S; smove S S M
    {sunion|sinter|sdiff} S {S|S S|}; {sunionstore|sinterstore|sdiffstore} S S {S|}; sintercard 2 S S {limit N|}
    zadd Z {nx|xx|} {gt|lt|} {ch|} {incr|} F M {F M||}; zincrby Z F M; {zrem|zmscore} Z M M; {zscore|zrank|zrevrank} Z M
    zcard Z; {zcount|zremrangebyscore} Z BOUND BOUND; zremrangebyrank Z N N; {zrange|zrevrange} Z N N {withscores|}
    {zrangebyscore|zrevrangebyscore} Z BOUND BOUND {withscores|} {limit N N|}; {zpopmin|zpopmax} Z {N|}
    {zrange|zrangestore Z} Z {N N|BOUND BOUND byscore} {rev|} {limit N N||} {withscores||}
    zmpop {1 Z|2 Z Z} {min|max} {count N|}; {zdiff|zdiffstore Z} 2 Z {Z|S} {withscores|}; zintercard 2 Z {Z|S} {limit N|}
    {zunion|zinter|zunionstore Z|zinterstore Z} 2 Z {Z|S} {weights {2|0.5|3} {1|4}|} {aggregate {sum|min|max}|} {withscores||}
    {hrandfield H {N {withvalues|}|}|srandmember S {N|}|zrandmember Z {N {withscores|}|}}; publish M M; {ping|ping M|echo M}
"""
# A wrong word would make these wait, or leave the reply to chance or to the precision of Redis.
FRAGILE = """
    {blpop|brpop} L {L|K|} WAIT; brpoplpush L L WAIT; blmove L L SIDE SIDE WAIT; blmpop WAIT 2 L L SIDE {count N|}
    {bzpopmin|bzpopmax} Z {Z|} WAIT; bzmpop WAIT 2 Z Z {min|max} {count N|}; sadd single a; spop {single|S 0|S 999|L 999}
    {scan 0 {type {list|zset|string}|}|sscan S 0} count 1000 {match PATTERN|}; {randomkey|time|memory usage K}
    {incrbyfloat real|hincrbyfloat reals M} {0.25|-1.5|3|1e3|inf|x}; zadd names 0 M 0 M 0 M
    {zlexcount|zremrangebylex} names NAME NAME; {zrangebylex|zrevrangebylex} names NAME NAME {limit N N|}
    zrange names NAME NAME bylex {rev|} {withscores|||}; {hscan H|zscan Z} {0|0|0|x} {match PATTERN|} {count N|}
"""
WORDS = {
    "M": ["a", "b", "c", "ab", "job", "1", "2", "-7", "", b"\xff\0\r\n"],
    "N": [-100, -3, -2, -1, -1, 0, 0, 1, 1, 2, 3, 5, 100],
    "U": range(40),
    "F": [0, 1, 1, 2, -3, 0.1, 2.5, 1e-7, 1e21, 1798761600.123456, "inf", "-inf"],
    "HUGE": [2**63 - 1, -(2**63)],
    "BOUND": ["-inf", "+inf", "-inf", "+inf", 0, 1, "(1", 2.5, "(2.5", "(inf"],
    "NAME": ["-", "+", "-", "+", "[a", "(a", "[c", "(b", "[", "a"],
    "SIDE": ["left", "RIGHT"],
    "FIELD": ["u1", "u8", "i5", "u16", "i64", "u63", "u64"],
    "PATTERN": ["*", "a*", "?", "[a-c]*", "[^L]?", "*1", "\\a", "j*b*"],
    "WAIT": [0.001] * 8 + [-1, "x"],
}
KEYS = [f"{kind}{number}" for kind in "TCLHSZ" for number in range(2)]
READS = [["get"], ["ttl"], ["hgetall"], ["smembers"], ["lrange", 0, -1], ["zrange", 0, -1, "withscores"]]
UNORDERED = {"keys", "smembers", "sunion", "sinter", "sdiff", "spop"}
BY_CHANCE = {"hrandfield", "srandmember", "zrandmember", "randomkey", "time", "memory"}
# Redis 7.0 refuses these in a script. Quipu runs them without waiting, as in a transaction.
BLOCKING = {"blpop", "brpop", "brpoplpush", "blmove", "bzpopmin", "bzpopmax"}
SCRIPTED = ["eval", "evalsha", "eval_ro", "evalsha_ro"]


class Wire(Raw):
    def read(self):
        """Also keeps the digits of a double, and the mark of a set."""
        mark = self.file.peek(1)[:1]
        if mark == b",":
            return self.file.readline().decode()
        if mark == b"~":
            return [self.read() for _ in range(int(self.file.readline()[1:]))] + ["set"]
        return super().read()


class Commands:
    def __init__(self, seed):
        self.random = random.Random(seed)

    def word(self, word):
        if word == "K" or word in list("TCLHSZ"):
            is_any = word == "K" or self.random.random() < 0.03
            return self.random.choice([key for key in KEYS if is_any or key[0] == word])
        seconds = PERIOD * self.random.randrange(1, 10**7)
        times = {"SECONDS": seconds, "MS": 1000 * seconds, "AT": NOW + seconds, "MSAT": 1000 * (NOW + seconds)}
        return times.get(word) or self.random.choice(WORDS.get(word, [word]))

    def expand(self, templates):
        line = self.random.choice(re.split("[;\n]", templates.strip()))
        while "{" in line:
            line = re.sub(r"\{([^{}]*)\}", lambda it: self.random.choice(it[1].split("|")), line)
        return [self.word(word) for word in line.split()]

    def command(self):
        templates = self.random.choices([GROWING, GENERAL, FRAGILE], [20, 68, 12])[0]
        words, chance = self.expand(templates), self.random.random()
        if chance < 0.1 and templates != FRAGILE:
            at = self.random.randint(1, len(words))
            words[at : at + 1] = self.random.choice([["x"], ["x"], ["nan"], [-1], ["1.5"], []])
        elif chance > 0.85 and words[0] not in BLOCKING:
            name = self.random.choices(SCRIPTED, [4, 4, 1, 1])[0]
            return [name, CALL_HASH if "sha" in name else CALL, 0, *words]
        return words

    def pipeline(self):
        commands = [self.command() for _ in range(self.random.choice([1, 2, 8, 20]))]
        if self.random.random() < 0.3:
            at = self.random.randrange(len(commands))
            commands = [*commands[:at], ["multi"], *commands[at:], self.expand("{exec|exec|exec|discard}")]
        if self.random.random() < 0.05:
            commands.append(self.expand(f"select {{0|0|1|15|16}}; {{flushdb|flushall}} {{async|x|}}; script {{flush|exists x {CALL_HASH}}}"))
        return commands


def shape(reply):
    return [shape(it) for it in reply] if isinstance(reply, list) else type(reply)


def without_overflow(reply):
    """Lua rounds the largest integers up to 2^63, whose conversion in Redis depends on the processor."""
    if isinstance(reply, list):
        return [without_overflow(it) for it in reply]
    return -(2**63) if reply == 2**63 - 1 else reply


def comparable(command, reply):
    if command[0] in SCRIPTED:
        return comparable(command[3:], without_overflow(reply))
    name = command[0]
    if isinstance(reply, Error):
        return reply
    if name in BY_CHANCE:
        return shape(reply)
    if name in UNORDERED and isinstance(reply, list):
        return sorted(reply, key=repr)
    if name in ("scan", "sscan"):
        return [reply[0], sorted(reply[1])]
    if name.endswith(("ttl", "expiretime")) and reply > 0:
        return round((reply / (1000 if name[0] == "p" else 1) - NOW * name.endswith("time")) / PERIOD)
    return reply


def exchange(wire, commands):
    """Returns each command with its reply, and a queued one also with its part of that of EXEC."""
    pairs, queued = [], []
    for command, reply in zip(commands, wire.pipeline(commands), strict=True):
        if reply == "+QUEUED":
            queued.append(command)
            pairs.append((command, reply))
        elif command == ["exec"] and isinstance(reply, list):
            pairs += [(it, comparable(it, part)) for it, part in zip(queued, reply, strict=True)]
        else:
            pairs.append((command, comparable(command, reply)))
    return pairs


@pytest.fixture(scope="module")
def ports():
    # The tests flush, so they need their own servers. `hz` makes the timeouts of Redis precise.
    with servers.quipu() as quipu, servers.redis("--hz", "500") as redis:
        yield quipu.ports[1], redis.ports[1]


@pytest.fixture
def compare(ports, seed):
    """Returns a function that sends commands to both servers, and requires the same replies."""

    def send(commands):
        for found, expected in zip(*(exchange(wire, commands) for wire in wires), strict=True):
            assert found == expected, commands

    with contextlib.ExitStack() as stack:
        wires = [stack.enter_context(contextlib.closing(Wire(port, 2 + seed % 2))) for port in ports]
        send([["flushall"], ["script", "flush"], ["script", "load", CALL]])
        yield send


@pytest.mark.parametrize("seed", SEEDS)
def test_random_commands_get_the_same_replies(compare, seed):
    commands = Commands(seed)
    for step in range(1, STEPS + 1):
        compare(commands.pipeline())
        if step % 20 == 0:
            compare([[name, key, *rest] for key in KEYS for name, *rest in READS])


@pytest.mark.parametrize("seed", SEEDS[:2])
def test_same_changes_fail_a_watch(compare, seed):
    commands = Commands(seed)
    changes = GROWING + "{del|persist} K; expire K SECONDS; lpop L; {srem S|zrem Z|hdel H|setnx T} M; rename K K; {unwatch|flushdb|watch K}"
    for _ in range(150):
        compare([commands.expand(it) for it in ("watch K K K", changes, changes, "multi", GROWING, "{exec|exec|discard}")])


@pytest.mark.parametrize("seed", SEEDS[:2])
def test_large_collections_get_the_same_replies(compare, seed):
    number = random.Random(seed).randrange
    for _ in range(30):
        first, words = number(-900, 900), [number(3000) for _ in range(300)]
        span = [first, first + number(300)]
        compare([["rpush", "l", *words], ["lpush", "l", *words[:99]], ["zadd", "z", *words], ["hset", "h", *words], ["sadd", "s", *words]])
        compare([["lrem", "l", 0, words[0]], ["ltrim", "l", number(200), -number(1, 200)], ["zremrangebyscore", "z", *span]])
        compare([["lrange", "l", *span], ["zrevrange", "z", *span], ["zrank", "z", words[1]], ["zcount", "z", *words[:2]]])
        compare([[name, name[0], *range(*span), 0] for name in ("hmget", "smismember", "hdel", "srem", "zrem")])


def test_each_command_of_the_table_is_compared():
    table = (servers.ROOT / "crates/services/keyspace/src/table.rs").read_text()
    names, commands = set(re.findall(r'(?:data|spec)\("(\w+)"', table)), Commands(0)
    sent = {command[0] for _ in range(4 * STEPS) for command in commands.pipeline()}
    assert names - sent == {"watch"}

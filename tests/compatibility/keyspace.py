"""Writes the keyspace of Redis for write_data.py, with each kind of record in its log."""

import hashlib
import json
import socket

from fronts import YEAR_2200, resp, send_resp
from node import PATIENCE, until

LARGE_VALUE = "." * 1_000_000


class Database:
    def __init__(self, writer, number):
        self.writer = writer
        self.number = number

    def encode(self, *commands):
        return "".join(resp(it.split()) for it in (f"SELECT {self.number}", *commands))

    def send(self, *commands):
        replies = send_resp(self.writer, self.encode(*commands))
        assert "\r\n-" not in replies, (commands, replies)
        return replies

    def then(self, command, value):
        response = f"+OK\r\n{resp(value)}"
        return {"kind": "redis", "request": self.encode(command), "response": response}

    def now(self, command, value):
        step = self.then(command, value)
        assert (reply := self.send(command)) == step["response"], (command, reply)
        return step

    def stays(self, command, value):
        self.writer.stays(self.now(command, value))

    def changes(self, read, before, write, reply, after):
        writes = [self.then(write, reply)]
        self.writer.changes(self.now(read, before), writes, self.then(read, after))


def write_types(db):
    db.send("SET counter 41", "INCR counter", f"SET lease Zürich EXAT {YEAR_2200}")
    db.changes("GET counter", "42", "INCR counter", 43, "43")
    db.stays("TTL counter", -1)
    db.stays("GET lease", "Zürich")
    db.stays("EXPIRETIME lease", YEAR_2200)

    db.send("RPUSH list b d x y z", "LPUSH list a", "LINSERT list BEFORE d c")
    db.send("RPOP list", "LTRIM list 0 3")
    db.changes("LRANGE list 0 -1", [*"abcd"], "LMOVE list list RIGHT LEFT", "d", [*"dabc"])

    db.send("HSET hash a 1 b 2 c 3", "HDEL hash b", f"EXPIREAT hash {YEAR_2200}")
    db.changes("HMGET hash a b c", ["1", None, "3"], "HINCRBY hash a 4", 5, ["5", None, "3"])
    db.stays("EXPIRETIME hash", YEAR_2200)

    db.send("MULTI", "SADD draft a b c", "SREM draft b", "RENAME draft set", "EXEC")
    db.changes("SMISMEMBER set a b c", [1, 0, 1], "SADD set a b", 1, [1, 1, 1])

    db.send("ZADD ranks -1.5 low 7 middle 3 gone inf high", "ZREM ranks gone")
    db.send("ZADD ranks 2.25 middle")
    ranks = ["low", "middle", "high"]
    db.changes("ZRANGE ranks 0 -1", ranks, "ZADD ranks -2 new", 1, ["new", *ranks])
    db.stays("ZMSCORE ranks middle high", ["2.25", "inf"])
    db.stays("ZCOUNT ranks -1.5 -1.5", 1)

    db.send("RPUSH removed x", "DEL removed", "SADD expired x", "PEXPIRE expired 1")
    until("the expiry", lambda: db.send("EXISTS expired").endswith(resp(0)))
    db.stays("EXISTS draft removed expired", 0)
    db.send("PUBLISH news text")


def write_scripts(db):
    unloaded, loaded = "return(1)", "return(redis.call('GET',KEYS[1]))"
    db.send(f"SCRIPT LOAD {unloaded}", "SCRIPT FLUSH", f"SCRIPT LOAD {loaded}")
    unloaded, loaded = (hashlib.sha1(it.encode()).hexdigest() for it in (unloaded, loaded))
    db.stays(f"SCRIPT EXISTS {unloaded} {loaded}", [0, 1])
    db.stays(f"EVALSHA {loaded} 1 lease", "Zürich")


def write_rewritten_keyspace(writer):
    """The node rewrites a log that is much larger than its state."""

    def is_rewritten():
        topic = json.loads(writer.ok("topic describe __redis_keys --json"))
        return topic["partition_states"][0]["log_start_offset"] > 0

    db = Database(writer, 15)
    write_types(db)
    for _ in range(2):
        db.send(f"SET filler {LARGE_VALUE[:600_000]}")
    db.send("DEL filler")
    until("the rewrite", is_rewritten)


def write_keyspace(writer):
    writer.ok("cluster config --set quipu.keyspace.max.bytes=200MiB")
    db, flushed = Database(writer, 0), Database(writer, 1)
    db.stays("CONFIG GET maxmemory", ["maxmemory", str(200 << 20)])
    write_types(db)
    write_scripts(db)
    flushed.send("SET before x", "FLUSHDB", "SET after x")
    flushed.stays("KEYS *", ["after"])


def write_large_value(writer):
    """The step that writes this value spans several batches."""
    db, length = Database(writer, 2), 17 << 20
    writer.ok("cluster config --set quipu.keyspace.max.value.bytes=32MiB")
    db.send("SET large first", f"SETRANGE large {length} last")
    db.stays("GETRANGE large 0 4", "first")
    db.changes(f"GETRANGE large {length} -1", "last", "APPEND large !", length + 5, "last!")


def write_unsent_pop(writer):
    """The reply exceeds the socket's buffers, so a stop stores its jobs in `withdrawals`."""
    db, jobs = Database(writer, 0), 5
    for _ in range(jobs):
        db.send(f"RPUSH unsent {LARGE_VALUE}")
    db.stays("LLEN unsent", jobs)
    host, port = writer.node.redis.split(":")
    connection = socket.create_connection((host, int(port)), PATIENCE)
    writer.connections.append(connection)
    connection.sendall(db.encode(f"LPOP unsent {jobs}").encode())
    until("the pop", lambda: db.send("LLEN unsent").endswith(resp(0)))

"""Writes the data of AMQP and Redis Streams for write_data.py."""

import base64
import json
import os
import socket

import amqp_calls as amqp
from node import PATIENCE, until
from steps import json_step

YEAR_2200 = 7258118400


def amqp_step(*calls, vhost="/"):
    def text(data):
        return base64.b64encode(data).decode()

    encoded = [
        {"request": text(request), "frames": [[text(it) for it in parts] for parts in reply]}
        for request, reply in amqp.session(calls, vhost)
    ]
    return {"kind": "amqp", "calls": encoded}


def definitions():
    def entry(name, arguments=None, vhost="/", **fields):
        flags = {"durable": True, "auto_delete": False}
        return {"name": name, "vhost": vhost, "arguments": arguments or {}} | flags | fields

    def binding(source, destination, key="", kind="queue", arguments=None):
        ends = {"source": source, "destination": destination, "destination_type": kind}
        return ends | {"vhost": "/", "routing_key": key, "arguments": arguments or {}}

    policy = {"vhost": "/", "name": "bounded", "pattern": "^ranked$", "apply-to": "queues"}
    return {
        "vhosts": [{"name": "shop"}],
        "policies": [policy | {"priority": 1, "definition": {"max-length": 1000}}],
        "exchanges": [
            entry("events", {"alternate-exchange": "failures"}, type="topic"),
            entry("failures", type="fanout"),
            entry("regions", type="headers"),
        ],
        "queues": [
            entry("tasks", {"x-queue-type": "quorum", "x-dead-letter-exchange": "failures"}),
            entry("failed"),
            entry("held"),
            entry("ranked", {"x-max-priority": 5}),
            entry("journal", {"x-queue-type": "stream"}),
            entry("billing:invoices", vhost="shop"),
        ],
        "bindings": [
            binding("events", "tasks", "task.*"),
            binding("events", "regions", "task.#", "exchange"),
            binding("regions", "journal", arguments={"x-match": "all", "region": "north"}),
            binding("failures", "failed"),
        ],
    }


def write_amqp(writer):
    def perform(*calls, vhost="/"):
        amqp.perform(writer.node.amqp, amqp.session(calls, vhost)).close()

    def holds(queue, *bodies, headers=None, vhost="/"):
        gets = [amqp.get(queue, body, headers) for body in bodies]
        return amqp_step(*gets, amqp.get_nothing(queue), vhost=vhost)

    (writer.directory / "definitions.json").write_text(json.dumps(definitions()))
    # On a busy machine, an import can take longer than its command waits.
    until("the import", lambda: writer.run("amqp import definitions.json").returncode == 0)
    for listing in ("vhosts", "exchanges", "bindings", "policies"):
        writer.stays(writer.recorded(f"amqp {listing} --json"))

    headers = {"region": "north", "attempt": 7}
    bodies = ["finished", "rejected", "waiting"]
    perform(*(amqp.publish("events", "task.new", it, headers) for it in bodies))
    perform(amqp.get("tasks", "finished"), amqp.ack(1))
    perform(amqp.get("tasks", "rejected"), amqp.reject(1))
    until("the dead letter", lambda: writer.ok("consume failed") == "rejected\n")
    publish = amqp.publish("events", "task.new", "new", headers)
    writer.changes(
        holds("tasks", "waiting", headers=headers),
        [amqp_step(publish, amqp.get("tasks", "waiting"), amqp.reject(1))],
        holds("tasks", "new", headers=headers),
    )
    death = headers | {"reason": "rejected", "queue": "tasks"}
    writer.changes(
        holds("failed", "rejected", headers=death),
        [],
        holds("failed", "rejected", "waiting", headers=death),
    )
    journal = writer.recorded("consume journal --format json")
    assert [it["value"] for it in journal["output"]] == bodies
    writer.changes(journal, [], journal | {"output": [*journal["output"], {"value": "new"}]})

    perform(amqp.publish("", "ranked", "low"), amqp.publish("", "ranked", "high", priority=5))
    writer.stays(holds("ranked", "high", "low"))
    perform(amqp.publish("", "billing:invoices", "invoice"), vhost="shop")
    writer.stays(holds("billing:invoices", "invoice", vhost="shop"))


def declare(writer, name, auto_delete=False):
    queue = {"name": name, "vhost": "/", "durable": True, "auto_delete": auto_delete}
    (writer.directory / "queue.json").write_text(json.dumps({"queues": [queue]}))
    writer.ok("amqp import queue.json")


def write_queue_on_log(writer):
    """Its name is no valid name of a group. Up to 0.4, only the topology has stored it."""
    queue = {"name": "audit:trail", "vhost": "/", "durable": True, "auto_delete": False}
    queue["arguments"] = {"x-quipu-topic": "read"}
    (writer.directory / "queue.json").write_text(json.dumps({"queues": [queue]}))
    writer.ok("amqp import queue.json")


def publish_as_guest(writer, queue, body):
    """Returns the call that expects the message with its user id."""
    publish = amqp.publish("", queue, body, user="guest")
    amqp.perform(writer.node.amqp, amqp.session([publish])).close()
    return amqp.get(queue, body, user="guest")


def write_signed_queue(writer):
    """A replicated auto-delete queue, whose key has signed the user id of a message."""
    declare(writer, "signed", auto_delete=True)
    writer.stays(amqp_step(publish_as_guest(writer, "signed", "by guest")))


def write_unsigned_queue(writer):
    """A queue from below feature level 10 gets its key at level 11. The node must be new."""
    os.environ["QUIPU_HOLD_FEATURE_LEVEL"] = "9"
    writer.start()
    del os.environ["QUIPU_HOLD_FEATURE_LEVEL"]
    declare(writer, "early")
    publish_as_guest(writer, "early", "unsigned")
    writer.node.stop()


def write_late_signature(writer):
    """The message from before the key keeps its user id."""
    signed = publish_as_guest(writer, "early", "signed")
    assert writer.ok("consume early --format json").count("quipu-amqp-signature") == 1
    writer.stays(amqp_step(amqp.get("early", "unsigned", user="guest"), signed))


def write_long_name(writer):
    """The metadata has the name of a queue that is too long for a topic."""
    name = "long:" * 50
    declare(writer, name)
    writer.stays(amqp_step(publish_as_guest(writer, name, "named")))
    writer.stays(json_step(f"topic describe {name} --json", {"owner": name}))


def write_unacknowledged(writer):
    """The message returns 30 s after the next start, for which the test must wait."""
    hold = [amqp.publish("", "held", "unacknowledged"), amqp.get("held", "unacknowledged")]
    writer.connections.append(amqp.perform(writer.node.amqp, amqp.connect() + hold))
    writer.stays(amqp_step(amqp.get("held", "unacknowledged"), amqp.get_nothing("held")))


def resp(value):
    if value is None:
        return "$-1\r\n"
    if isinstance(value, int):
        return f":{value}\r\n"
    if isinstance(value, str):
        return f"${len(value.encode())}\r\n{value}\r\n"
    return f"*{len(value)}\r\n" + "".join(map(resp, value))


def redis_step(command, response):
    return {"kind": "redis", "request": resp(command.split()), "response": response}


def send_resp(writer, request):
    host, port = writer.node.redis.split(":")
    with socket.create_connection((host, int(port)), PATIENCE) as connection:
        connection.sendall((request + resp(["QUIT"])).encode())
        return connection.makefile("rb").read().decode().removesuffix("+OK\r\n")


def send_redis(writer, command):
    reply = send_resp(writer, resp(command.split()))
    assert not reply.startswith("-"), (command, reply)
    return reply


def write_expiring_streams(writer):
    """The first stream expires after the node has ended, so the next version must delete it."""
    for stream in ("job:soon", "job:late"):
        send_redis(writer, f"XADD {stream} * progress 10")
    for expiry in ("EXPIRE job:soon 30", f"EXPIREAT job:late {YEAR_2200}"):
        assert send_redis(writer, expiry) == resp(1)
    writer.stays(redis_step("EXISTS job:soon", resp(0)))
    writer.stays(redis_step("XLEN job:late", resp(1)))
    # With XX, the command succeeds only if the stream has an expiry.
    writer.stays(redis_step(f"EXPIREAT job:late {YEAR_2200} XX", resp(1)))


def write_redis(writer):
    def send(command):
        return send_redis(writer, command)

    def then(command, value):
        return redis_step(command, resp(value))

    def now(command, value):
        assert (reply := send(command)) == resp(value), (command, reply)
        return then(command, value)

    stream = "orders:new"
    # An entry with a repeated field has another encoding.
    contents = [f"number {n} city Zürich" for n in range(6)] + ["tag a tag b"]
    entries = [[send(f"XADD {stream} * {it}").split()[1], it.split()] for it in contents]
    ids = [it[0] for it in entries]
    now(f"XTRIM {stream} MAXLEN 6", 1)
    now(f"XDEL {stream} {ids[4]}", 1)
    writer.stays(now(f"XRANGE {stream} - {ids[6]}", entries[1:4] + entries[5:]))

    send(f"XGROUP CREATE {stream} packers 0")
    read = f"XREADGROUP GROUP packers ada COUNT 3 STREAMS {stream} >"
    now(read, [[stream, entries[1:4]]])
    now(f"XACK {stream} packers {ids[1]}", 1)
    now(f"XCLAIM {stream} packers bob 0 {ids[3]}", [entries[3]])
    pending = f"XPENDING {stream} packers"
    writer.changes(
        now(pending, [2, ids[2], ids[3], [["ada", "1"], ["bob", "1"]]]),
        [then(f"XACK {stream} packers {ids[2]}", 1), then(read, [[stream, entries[5:]]])],
        then(pending, [3, ids[3], ids[6], [["ada", "2"], ["bob", "1"]]]),
    )
    add = redis_step(f"XADD {stream} * number 7", "$")
    writer.changes(now(f"XLEN {stream}", 5), [add], then(f"XLEN {stream}", 6))

    for key in ("kept", "replaced", "removed"):
        send(f"SET key:{key} old EXAT {YEAR_2200}")
    now("DEL key:removed", 1)
    send("SET key:expired old PX 1")
    until("the expiry", lambda: send("GET key:expired") == resp(None))
    values = "MGET key:kept key:replaced key:removed key:expired"
    writer.changes(
        now(values, ["old", "old", None, None]),
        [then("SET key:replaced new KEEPTTL GET", "old")],
        then(values, ["old", "new", None, None]),
    )

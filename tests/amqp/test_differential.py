"""Sends the same random programs to Quipu and to RabbitMQ, and compares all that a client sees.

Each step waits until both brokers have moved its dead letters. $AMQP_SEEDS selects seeds as
FIRST:END. The programs avoid time, and the differences that docs/amqp.md lists. Where Quipu stops
or is killed between two steps, the client of RabbitMQ only connects again.
"""

import contextlib
import os
import random

import pika
import pytest
from pika.exceptions import ChannelClosedByBroker, NackError, UnroutableError

import brokers
from brokers import Node, free_port
from client import Client, x

SEEDS = range(*map(int, os.environ.get("AMQP_SEEDS", "0:8").split(":")))
STEPS = 200
KEYS = ["", "a", "b", "a.b", "b.a.b"]
PATTERNS = [*KEYS, "#", "*", "a.*", "#.b", "*.#.b"]


@pytest.fixture(scope="module")
def reference():
    with brokers.rabbitmq() as started:
        yield started.ports[1]


class Side:
    """One broker. Its channel has confirms, and returns its deliveries if it closes."""

    def __init__(self, client):
        self.client, self.observer = client, client.connection.channel()
        self.open()

    def open(self):
        self.channel = self.client.connection.channel()
        self.channel.confirm_delivery()

    def perform(self, method, arguments):
        try:
            reply = getattr(self.channel, method)(**arguments)
            # A settlement has no reply of its own.
            self.channel.exchange_declare("amq.direct", passive=True)
        except (NackError, UnroutableError) as error:
            return type(error).__name__
        except ChannelClosedByBroker as error:
            self.client.forget_closure()
            self.open()
            return error.reply_code
        return delivery(*reply) if method == "basic_get" else getattr(getattr(reply, "method", None), "message_count", None)

    def lengths(self, queues):
        return {name: self.observer.queue_declare(name, passive=True).method.message_count for name in queues}


def delivery(method, properties, body):
    if method is None:
        return None
    for death in (properties.headers or {}).get("x-death", []):
        del death["time"]
        # Quipu removes it from a dead letter with a new key.
        properties.headers.pop("CC", None)
    return method.delivery_tag, method.redelivered, method.exchange, method.routing_key, method.message_count, vars(properties), body


class Program:
    """Each work queue has a queue of its own for dead letters, so their order is certain."""

    def __init__(self, seed):
        self.random, self.published = random.Random(seed), 0
        self.exchanges = {f"e{seed}-{kind}": kind for kind in ["direct", "fanout", "topic", "headers"]}
        self.work = [f"q{seed}-{number}" for number in range(3)]
        self.queues = {f"{name}-dead": {"durable": True} for name in self.work} | {name: self.declaration(name) for name in self.work}
        self.existing, self.tags = set(), []

    def pick(self, *choices):
        return self.random.choice(choices)

    def maybe(self, **arguments):
        return arguments if self.random.random() < 0.4 else {}

    def declaration(self, name):
        letters = x(dead_letter_exchange="", dead_letter_routing_key=f"{name}-dead") if self.random.random() < 0.7 else {}
        size = self.pick({"max_length": self.pick(1, 3, 8)}, {"max_length_bytes": self.pick(3, 7, 16)})
        limit = self.maybe(**size, overflow=self.pick("drop-head", "reject-publish", "reject-publish-dlx"))
        # With priorities, RabbitMQ drops the highest one at the limit, and a replicated queue the
        # oldest.
        priorities = {} if limit.get("overflow") == "drop-head" else self.maybe(max_priority=self.pick(1, 3))
        return {self.pick("durable", "durable", "exclusive"): True, "arguments": letters | x(**limit, **priorities)}

    def headers(self):
        return self.maybe(color=self.pick("red", "blue")) | self.maybe(size=self.pick(1, 2))

    def declare_exchange(self, name):
        alternate = {"alternate-exchange": name.replace("direct", "fanout")} if "direct" in name else {}
        return "exchange_declare", {"exchange": name, "exchange_type": self.exchanges[name], "arguments": alternate}

    def declare_queue(self, name):
        return "queue_declare", {"queue": name, **self.queues[name]}

    def binding(self, source):
        if self.exchanges[source] == "headers":
            return {"routing_key": "", "arguments": self.headers() | self.maybe(**x(match=self.pick("all", "any")))}
        return {"routing_key": self.pick(*PATTERNS)}

    def publish(self):
        self.published += 1
        exchange, keys = self.pick(("", self.work), *((name, KEYS) for name in self.exchanges))
        copies = {self.pick("CC", "BCC"): [self.pick(*keys)]} if self.random.random() < 0.15 else {}
        properties = pika.BasicProperties(headers=self.headers() | copies, **self.maybe(priority=self.pick(0, 1, 2, 9)), **self.maybe(message_id="m"))
        return {"exchange": exchange, "routing_key": self.pick(*keys), "body": str(self.published), "properties": properties, **self.maybe(mandatory=True)}

    def step(self):
        pick, maybe = self.pick, self.maybe
        work, queue, exchange = pick(*self.work), pick(*self.queues), pick(*self.exchanges)
        tag = pick(*self.tags) if self.tags else None
        weighted = [
            (40, ("basic_publish", self.publish())),
            (25, ("basic_get", {"queue": queue, **maybe(auto_ack=True)})),
            (5 * bool(tag), ("basic_ack", {"delivery_tag": tag, **maybe(multiple=True)})),
            (6 * bool(tag), ("basic_reject", {"delivery_tag": tag, "requeue": pick(True, False)})),
            (6 * bool(tag), ("basic_nack", {"delivery_tag": tag, "requeue": pick(True, False), **maybe(multiple=True)})),
            (0.3, ("basic_ack", {"delivery_tag": 10**6})),
            (10, ("queue_bind", {"queue": work, "exchange": exchange, **self.binding(exchange)})),
            (4, ("queue_unbind", {"queue": work, "exchange": exchange, **self.binding(exchange)})),
            (2, (pick("exchange_bind", "exchange_unbind"), {"destination": pick(*self.exchanges), "source": exchange, **self.binding(exchange)})),
            (1, ("queue_purge", {"queue": queue})),
            (1, ("queue_delete", {"queue": work, **maybe(if_empty=True)})),
            (0.5, ("exchange_delete", {"exchange": exchange, **maybe(if_unused=True)})),
            (6, self.declare_queue(work)),
            (4, self.declare_exchange(exchange)),
            (0.5 * (work in self.existing), ("queue_declare", {"queue": work, "durable": True, "arguments": x(max_length=99)})),
        ]
        weights, steps = zip(*weighted, strict=True)
        return self.random.choices(steps, weights)[0]

    def steps(self):
        yield from map(self.declare_exchange, self.exchanges)
        yield from map(self.declare_queue, self.queues)
        yield from (self.step() for _ in range(STEPS))

    def note_reconnection(self):
        self.tags.clear()
        self.existing = {name for name in self.existing if "exclusive" not in self.queues[name]}

    def note(self, method, arguments, reply):
        if reply in (403, 404, 405, 406):
            self.tags.clear()
        elif method == "queue_declare":
            self.existing.add(arguments["queue"])
        elif method == "queue_delete":
            self.existing.discard(arguments["queue"])
        elif method == "basic_get" and reply and not arguments.get("auto_ack"):
            self.tags.append(reply[0])
        elif tag := arguments.get("delivery_tag"):
            self.tags = [it for it in self.tags if it > tag or it < tag and not arguments.get("multiple")]


def compare_lengths(quipu, rabbitmq, queues, context):
    """The first request passes the source of dead letters, and the second one then follows them."""
    rabbitmq.lengths(queues)
    quipu.client.wait(
        lambda: quipu.lengths(queues) == rabbitmq.lengths(queues),
        lambda: f"{quipu.lengths(queues)} instead of {rabbitmq.lengths(queues)} after {context}",
        seconds=5,
    )


@pytest.fixture
def node(tmp_path):
    port = free_port()
    started = Node(os.environ["QUIPU"], tmp_path, arguments=("dev", *brokers.flags(port)))
    started.amqp = port
    started.spawn()
    with contextlib.closing(started):
        started.wait()
        yield started
        brokers.check_log(started)


def interrupt(node, client, is_orderly):
    if is_orderly:
        node.close()
    else:
        # The deliveries of a killed node would stay locked for 30 s.
        client.connection.close()
        node.kill()
    node.spawn()
    node.wait()


@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", SEEDS)
def test_random_programs_get_the_same_replies(node, reference, seed):
    program = Program(seed)
    with contextlib.ExitStack() as clients:

        def connect():
            return [Side(clients.enter_context(Client(port))) for port in (node.amqp, reference)]

        quipu, rabbitmq = connect()
        for number, (method, arguments) in enumerate(program.steps()):
            if program.random.random() < 0.02:
                interrupt(node, quipu.client, is_orderly=program.pick(True, False))
                rabbitmq.client.connection.close()
                quipu, rabbitmq = connect()
                program.note_reconnection()
                compare_lengths(quipu, rabbitmq, sorted(program.existing), f"a restart before step {number}")
            context = f"step {number}: {method} {arguments}; the queues are {program.queues}"
            found, expected = quipu.perform(method, arguments), rabbitmq.perform(method, arguments)
            assert found == expected, f"{found} instead of {expected} in {context}"
            program.note(method, arguments, expected)
            compare_lengths(quipu, rabbitmq, sorted(program.existing), context)

"""Clients on different nodes of a cluster, and nodes that fail."""

import collections
import concurrent.futures
import contextlib
import itertools
import struct
import threading
import time

import pytest
from pika.exceptions import AMQPConnectionError, NackError

import brokers
import raw
from brokers import eventually
from client import Client, bodies, unique

NODES = (1, 2, 3)
REPLY_TO = "amq.rabbitmq.reply-to"
# The locks of a dead node last 30 s.
RELEASE_TIMEOUT = 45
KILLS = 4
UNCONFIRMED = 20
PUBLISH_INTERVAL = 0.05
pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def three_nodes():
    with brokers.quipu(3) as started:
        yield started


@pytest.fixture
def broker(three_nodes):
    three_nodes.cluster.wait_until_healthy()
    return three_nodes


@pytest.fixture
def on(broker):
    """Opens connections to the node with a number."""
    with contextlib.ExitStack() as stack:
        yield lambda number, **options: stack.enter_context(Client(broker.ports[number], **options))


def others(number):
    return [other for other in NODES if other != number]


@pytest.mark.parametrize("volatile", [False, True], ids=["replicated", "volatile"])
def test_a_binding_applies_on_all_nodes_at_once(on, volatile):
    clients = [on(number, volatile=volatile) for number in NODES]
    for client in clients:
        client.channel.confirm_delivery()
    for consumer, publisher in itertools.permutations(clients, 2):
        exchange, queue = consumer.exchange(), consumer.queue()
        consumer.channel.queue_bind(queue, exchange, "key")
        publisher.publish("key", *range(5), exchange=exchange, mandatory=True)
        consumer.channel.queue_unbind(queue, exchange, "key")
        publisher.publish("key", "unbound", exchange=exchange)
        assert consumer.drain(queue) == list("01234")


@pytest.mark.parametrize("kind", ["server-named", "exclusive", "direct"])
def test_request_and_reply_across_nodes(on, kind):
    for calling, serving in [(1, 2), (2, 3), (3, 1)]:
        caller, server = on(calling, volatile=True), on(serving)
        requests = server.queue()
        address = {"server-named": caller.temporary, "exclusive": caller.queue, "direct": lambda: REPLY_TO}[kind]()
        replies = caller.consume(address, auto_ack=True)
        caller.publish(requests, *range(20), reply_to=address)
        for request in server.receive(server.consume(requests, auto_ack=True), 20):
            server.publish(request.properties.reply_to, int(request.body) ** 2)
        assert bodies(caller.receive(replies, 20)) == [str(number**2) for number in range(20)]


@pytest.mark.parametrize(("durable", "auto_delete"), [(True, False), (True, True), (False, True)], ids=["replicated", "auto-delete", "volatile"])
def test_consumers_on_all_nodes_share_a_queue(on, durable, auto_delete):
    clients, queue, cancelled = [on(number) for number in NODES], unique("queue"), []
    for client in clients:
        client.channel.queue_declare(queue, durable=durable, auto_delete=auto_delete)
        client.channel.basic_qos(prefetch_count=2)
        client.channel.add_on_cancel_callback(cancelled.append)
    inboxes = [client.consume(queue) for client in clients]
    assert [client.status(queue).consumer_count for client in clients] == [3] * 3
    with (rival := on(2)).refused(403, "in exclusive use"):
        rival.consume(queue, exclusive=True)
    rival.publish(queue, *range(7))
    received = [body for client, inbox in zip(clients, inboxes, strict=True) for body in bodies(client.receive_only(inbox, 2))]
    assert sorted(received) == list("012345")
    clients[2].connection.close()
    rival.wait_for_count(queue, 3)
    assert rival.channel.queue_delete(queue).method.message_count == 3
    clients[0].wait(lambda: len(cancelled) == 1, "the consumer on node 1 is not cancelled")
    clients[1].wait(lambda: len(cancelled) == 2, "the consumer on node 2 is not cancelled")


def test_an_exclusive_queue_is_locked_on_all_nodes(on):
    owner, rival = on(1, volatile=True), on(2, volatile=True)
    queue = owner.queue()
    with rival.refused(405):
        rival.queue(queue)
    owner.connection.close()
    rival.queue(queue)
    on(3).publish(queue, "for the new owner")
    assert rival.get(queue).body == b"for the new owner"


def test_a_single_active_consumer_has_a_successor_on_another_node(on):
    first, second = on(1), on(2)
    queue = first.queue(single_active_consumer=True)
    active, waiting = first.consume(queue), second.consume(queue)
    second.publish(queue, *range(5))
    first.receive(active, 5)
    second.receive_only(waiting, 0)
    first.connection.close()
    assert bodies(second.receive(waiting, 5)) == list("01234")


@pytest.mark.parametrize("durable", [True, False], ids=["replicated", "volatile"])
def test_a_standby_consumer_gives_way_to_one_on_another_node_until_that_is_blocked(on, durable):
    first, second, queue = on(1), on(2), unique("queue")
    on(3).channel.queue_declare(queue, durable=durable, auto_delete=not durable)
    first.channel.basic_qos(prefetch_count=100)
    active = first.consume(queue, arguments={"x-priority": 5})
    standby = second.consume(queue)
    second.publish(queue, *range(103))
    assert bodies(first.receive(active, 100)) == [str(number) for number in range(100)]
    assert bodies(second.receive_only(standby, 3)) == ["100", "101", "102"]


def test_a_standby_consumer_takes_over_from_one_on_a_dead_node(broker, on):
    queue = on(1).queue()
    doomed, surviving = others(broker.settled_leader(queue))
    survivor = on(surviving)
    standby = survivor.consume(queue)
    on(doomed).consume(queue, arguments={"x-priority": 5})
    broker.cluster.kill(doomed)
    survivor.publish(queue, "job")
    assert bodies(survivor.receive(standby, 1)) == ["job"]


def test_a_subscriber_on_a_dead_node_fails_no_publish_that_another_queue_stores(broker, on):
    queue = on(1).queue()
    doomed, surviving = others(broker.settled_leader(queue))
    publisher = on(surviving)
    exchange = publisher.exchange("fanout")
    publisher.channel.queue_bind(queue, exchange)
    on(doomed).temporary(exchange)
    publisher.channel.confirm_delivery()
    publisher.publish("", "before", exchange=exchange)
    broker.cluster.kill(doomed)
    publisher.publish("", *range(10), exchange=exchange)
    assert publisher.drain(queue) == ["before", *"0123456789"]


def test_a_new_leader_knows_the_bytes_of_a_large_backlog(broker, on):
    body, count = "x" * 500_000, 80
    queue = on(1).queue(max_length_bytes=len(body) * count + 1, overflow="reject-publish")
    leader = broker.settled_leader(queue)
    publisher = on(others(leader)[0])
    publisher.channel.confirm_delivery()
    publisher.publish(queue, *[body] * count)
    publisher.get(queue, auto_ack=False)
    broker.cluster.kill(leader)
    publisher.publish(queue, body, "x")
    with pytest.raises(NackError):
        publisher.publish(queue, "x")
    publisher.channel.queue_delete(queue)


def test_dead_letters_reach_a_volatile_queue_on_each_node(on):
    clients = [on(number) for number in NODES]
    exchange = clients[0].exchange("fanout")
    targets = [client.temporary(exchange) for client in clients]
    clients[0].publish(clients[0].queue(message_ttl=50, dead_letter_exchange=exchange), "expired")
    assert [client.get(target).body for client, target in zip(clients, targets, strict=True)] == [b"expired"] * 3


def test_delivery_tags_outlast_the_leader(broker, on):
    queue = on(1).filled(3)
    leader = broker.settled_leader(queue)
    consumer, publisher = map(on, others(leader))
    inbox = consumer.receive(consumer.consume(queue), 3)
    publisher.channel.confirm_delivery()
    broker.cluster.kill(leader)
    killed = time.monotonic()
    consumer.channel.basic_ack(2, multiple=True)
    publisher.publish(queue, "later")
    print(f"the next confirm came {time.monotonic() - killed:.1f} s after the kill")
    assert bodies(consumer.receive_only(inbox, 4)) == ["0", "1", "2", "later"]
    consumer.connection.close()
    publisher.wait_for_count(queue, 2)
    assert publisher.drain(queue) == ["2", "later"]


def test_the_clients_of_a_dead_node_release_everything(broker, on):
    queue = on(1).filled(3, single_active_consumer=True)
    doomed, surviving = others(broker.settled_leader(queue))
    lost, survivor = on(doomed, volatile=True), on(surviving, volatile=True)
    exchange, exclusive = lost.exchange("fanout", auto_delete=True), lost.queue()
    temporary = lost.temporary(exchange)
    lost.receive(lost.consume(queue), 3)
    inbox = survivor.consume(queue)
    broker.cluster.kill(doomed)
    survivor.receive(inbox, 3, RELEASE_TIMEOUT)
    assert [(message.body, message.method.redelivered) for message in inbox] == [(b"0", True), (b"1", True), (b"2", True)]
    survivor.wait(lambda: survivor.status(queue).consumer_count == 1, "the dead consumer is counted")
    survivor.wait(lambda: not survivor.has_queue(exclusive), "the exclusive queue remains")
    survivor.wait(lambda: not survivor.has_exchange(exchange), "the binding of the server-named queue remains")
    assert not survivor.has_queue(temporary)
    survivor.queue(exclusive)


def test_an_orderly_stop_returns_the_messages_of_its_clients_without_a_failure(broker, on):
    queue = on(1).filled(3, queue_type="quorum", delivery_limit=0)
    stopping, staying = others(broker.settled_leader(queue))
    leaving, survivor = on(stopping), on(staying)
    leaving.receive(leaving.consume(queue), 1)
    process = broker.cluster.nodes[stopping].process
    process.terminate()
    assert process.wait(RELEASE_TIMEOUT) == 0
    assert survivor.drain(queue) == ["0", "1", "2"]


def test_a_restart_of_all_nodes_keeps_the_durable_state(broker, on):
    before = on(1)
    exchange, queue, exclusive = before.exchange("topic", durable=True), before.queue(), on(2, volatile=True).queue()
    before.channel.queue_bind(queue, exchange, "a.#")
    before.channel.confirm_delivery()
    before.publish("a.b", "acknowledged", "waiting", exchange=exchange, delivery_mode=2)
    before.channel.basic_ack(before.get(queue, auto_ack=False).method.delivery_tag)
    before.channel.close()
    for number in NODES:
        broker.cluster.kill(number)
    for node in broker.cluster.nodes.values():
        node.spawn()
    for node in broker.cluster.nodes.values():
        node.wait()
    after = on(3, volatile=True)
    after.publish("a.c", "new", exchange=exchange)
    assert bodies(after.receive_only(after.consume(queue), 2)) == ["waiting", "new"]
    after.wait(lambda: not after.has_queue(exclusive), "the exclusive queue remains")


class Load:
    """A publisher and a consumer on each node. They reconnect to the same node.

    A body has the publisher's connection and the message's number on this connection.
    """

    def __init__(self, ports, queue):
        self.ports, self.queue = ports, queue
        self.confirmed, self.consumed = {number: [] for number in ports}, set()
        self.disconnections = {number: [] for number in ports}
        self.publishers_end, self.consumers_end = threading.Event(), threading.Event()

    def reconnecting(self, work, number, end):
        while not end.is_set():
            try:
                work(number)
            except (AMQPConnectionError, ConnectionError) as error:
                self.disconnections[number].append(error)
                end.wait(0.2)

    def publish(self, number):
        with contextlib.closing(raw.Raw(self.ports[number], RELEASE_TIMEOUT)) as wire:
            wire.open().send(raw.method(raw.SELECT, b"\0"))
            wire.expect(raw.SELECT_OK)
            session, tags = unique(number), itertools.count(1)
            while not self.publishers_end.wait(PUBLISH_INTERVAL):
                pending = {tag: f"{session} {tag}" for tag in itertools.islice(tags, UNCONFIRMED)}
                wire.send(*(raw.message(self.queue, body.encode()) for body in pending.values()))
                while pending:
                    last, multiple = struct.unpack(">Q?", wire.expect(raw.ACK))
                    done = [tag for tag in pending if tag <= last] if multiple else [last]
                    self.confirmed[number] += map(pending.pop, done)

    def consume(self, number):
        def settle(channel, method, _properties, body):
            self.consumed.add(body.decode())
            if is_rejected(body.decode()):
                channel.basic_reject(method.delivery_tag, requeue=False)
            else:
                channel.basic_ack(method.delivery_tag)

        with Client(self.ports[number]) as client:
            client.channel.basic_qos(prefetch_count=50)
            client.channel.basic_consume(self.queue, settle)
            while not self.consumers_end.is_set():
                client.connection.process_data_events(0.1)
                assert client.channel.consumer_tags, "the broker cancelled the consumer"


def is_rejected(body):
    return body.endswith("0")


def test_kills_under_load_lose_and_repeat_nothing(broker, on):
    cluster = broker.cluster
    with on(1) as client:
        dead = client.queue()
        queue = client.queue(dead_letter_exchange="", dead_letter_routing_key=dead)
    leaders = {broker.settled_leader(name) for name in (queue, dead)}
    survivor, load = min(set(NODES) - leaders), Load(broker.ports, queue)

    def values(topic):
        return [value for _, _, value in cluster.records(topic)]

    def wait(condition, what):
        def checked():
            for future in publishers + consumers:
                if future.done():
                    future.result()
            return condition()

        eventually(checked, what, 2 * RELEASE_TIMEOUT, 0.2)

    def wait_for_progress(number):
        confirmed, consumed = len(load.confirmed[number]), len(load.consumed)
        wait(lambda: len(load.confirmed[number]) > confirmed + 200, f"node {number} confirms nothing")
        wait(lambda: len(load.consumed) > consumed + 200, "nothing is delivered")

    with concurrent.futures.ThreadPoolExecutor(2 * len(NODES)) as pool, contextlib.ExitStack() as stack:
        stack.callback(load.publishers_end.set)
        stack.callback(load.consumers_end.set)
        publishers = [pool.submit(load.reconnecting, load.publish, number, load.publishers_end) for number in NODES]
        consumers = [pool.submit(load.reconnecting, load.consume, number, load.consumers_end) for number in NODES]
        for victim in itertools.islice(itertools.cycle(others(survivor)), KILLS):
            wait_for_progress(victim)
            cluster.kill(victim)
            wait_for_progress(survivor)
            cluster.wait_until_healthy()
        load.publishers_end.set()
        wait(lambda: all(future.done() for future in publishers), "a publisher does not end")
        wait(lambda: broker.is_empty(queue), "messages remain in the queue")
        stored = values(queue)
        rejected = sorted(filter(is_rejected, stored))
        wait(lambda: len(values(dead)) >= len(rejected), "dead letters are missing")

    confirmed = set(itertools.chain(*load.confirmed.values()))
    print(f"{len(confirmed)} confirmed, {len(stored)} stored and {len(rejected)} dead letters after {KILLS} kills")
    assert load.disconnections[survivor] == []
    assert confirmed - set(stored) == set()
    assert set(stored) ^ load.consumed == set()
    numbers = collections.defaultdict(list)
    for session, number in map(str.split, stored):
        numbers[session].append(int(number))
    for session, found in numbers.items():
        assert found == list(range(1, len(found) + 1)), session
    assert sorted(values(dead)) == rejected

"""Expiry, length limits, delivery limits and the dead letters that they cause."""

import datetime
import time

import pytest
from pika.exceptions import NackError

from client import bodies, unique


@pytest.fixture
def dead(each):
    """A dead-letter exchange, and a queue of the same name that gets all its messages."""
    name = each.exchange("fanout")
    each.channel.queue_bind(each.queue(name), name)
    return name


def deaths(message):
    return [(death["queue"], death["reason"], death["count"]) for death in message.properties.headers["x-death"]]


def test_a_rejected_message_describes_its_death(each, dead):
    exchange, queue = each.exchange(), each.queue(dead_letter_exchange=dead)
    each.channel.queue_bind(queue, exchange, "key")
    each.publish("key", "bad", exchange=exchange, headers={"own": 1}, expiration="60000", message_id="7")
    each.channel.basic_reject(each.get(queue, auto_ack=False).method.delivery_tag, requeue=False)
    method, properties, body = each.get(dead)
    assert (method.exchange, method.routing_key, method.redelivered, body) == (dead, "key", False, b"bad")
    assert (properties.expiration, properties.message_id) == (None, "7")
    age = datetime.datetime.now(datetime.UTC) - properties.headers["x-death"][0].pop("time")
    assert abs(age.total_seconds()) < 60
    cause = {"queue": queue, "reason": "rejected", "exchange": exchange}
    assert properties.headers == {
        "own": 1,
        "x-death": [{**cause, "count": 1, "routing-keys": ["key"], "original-expiration": "60000"}],
        **{f"x-{which}-death-{name}": value for which in ("first", "last") for name, value in cause.items()},
    }
    assert each.drain(queue) == each.drain(dead) == []


def test_a_dead_letter_reaches_all_bound_queues_with_a_new_key(each):
    exchange, durable = each.exchange(), unique("queue")
    each.channel.queue_declare(durable, durable=True)
    each.channel.queue_bind(durable, exchange, "new")
    targets = [durable, each.temporary(exchange, "new")]
    queue = each.filled(3, dead_letter_exchange=exchange, dead_letter_routing_key="new")
    each.receive(each.consume(queue), 3)
    each.channel.basic_nack(3, multiple=True, requeue=False)
    for target in targets:
        letters = each.receive_only(each.consume(target), 3)
        assert [(letter.body, letter.method.routing_key) for letter in letters] == [(b"0", "new"), (b"1", "new"), (b"2", "new")]


@pytest.mark.parametrize("arguments", [{}, {"dead_letter_exchange": "missing"}], ids=str)
def test_a_rejected_message_leaves_a_queue_without_a_target(each, arguments):
    queue = each.filled(2, **arguments)
    each.channel.basic_nack(each.get(queue, auto_ack=False).method.delivery_tag, requeue=False)
    assert each.drain(queue) == ["1"]
    each.channel.queue_delete(queue, if_empty=True)


@pytest.mark.parametrize(
    ("ttl", "expiration"),
    [({"message_ttl": 200}, None), ({}, "200"), ({"message_ttl": 200}, "60000"), ({"message_ttl": 60_000}, "200")],
    ids=["queue", "message", "shorter-queue", "shorter-message"],
)
def test_messages_expire_without_a_consumer(each, dead, ttl, expiration):
    queue, letters = each.queue(dead_letter_exchange=dead, **ttl), each.consume(dead)
    started = time.monotonic()
    each.publish(queue, "a", "b", expiration=expiration)
    each.receive(letters, 1)
    assert time.monotonic() - started >= 0.199
    assert bodies(each.receive(letters, 2)) == ["a", "b"]
    assert deaths(letters[0]) == [(queue, "expired", 1)]
    each.wait_for_count(queue, 0)


def test_an_expired_message_is_not_delivered(each):
    queue = each.queue()
    each.publish(queue, "first")
    each.publish(queue, "expired", expiration="1")
    each.publish(queue, "last", expiration="60000")
    each.sync()
    each.quiet()
    assert each.drain(queue) == ["first", "last"]


def test_a_delivered_message_expires_only_after_its_return(each, dead):
    queue = each.queue(message_ttl=500, dead_letter_exchange=dead)
    each.channel.basic_qos(prefetch_count=1)
    inbox = each.consume(queue)
    each.publish(queue, "held", "waiting")
    assert each.get(dead).body == b"waiting"
    each.channel.basic_cancel(each.receive(inbox, 1).tag)
    each.channel.basic_nack(inbox[0].method.delivery_tag, requeue=True)
    assert each.get(dead).body == b"held"


def test_a_ttl_of_zero_delivers_only_to_a_waiting_consumer(each, dead):
    queue = each.queue(message_ttl=0, dead_letter_exchange=dead)
    each.publish(queue, "unawaited")
    assert each.get(dead).body == b"unawaited"
    inbox = each.consume(queue)
    each.publish(queue, "awaited")
    assert bodies(each.receive(inbox, 1)) == ["awaited"]


def test_a_retry_loop_counts_its_rounds(each):
    work = unique("work")
    delay = each.queue(message_ttl=50, dead_letter_exchange="", dead_letter_routing_key=work)
    each.queue(work, dead_letter_exchange="", dead_letter_routing_key=delay)
    each.publish(work, "job")
    inbox = each.consume(work)
    for count in range(1, 4):
        each.channel.basic_reject(each.receive(inbox, count)[-1].method.delivery_tag, requeue=False)
        assert deaths(each.receive(inbox, count + 1)[-1]) == [(delay, "expired", count), (work, "rejected", count)]
    headers = inbox[-1].properties.headers
    assert (headers["x-first-death-queue"], headers["x-last-death-queue"]) == (work, delay)


def test_a_cycle_without_a_rejection_drops_the_message(each, dead):
    first = each.queue(message_ttl=50, dead_letter_exchange=dead)
    back = each.exchange("fanout")
    second = each.queue(message_ttl=50, dead_letter_exchange=back)
    each.channel.queue_bind(second, dead)
    each.channel.queue_bind(first, back)
    each.channel.queue_bind(dead, back)
    each.publish(first, "circling")
    letters = each.receive(each.consume(dead), 2)
    # A further round would take 100 ms.
    each.connection.sleep(0.4)
    assert list(map(deaths, letters)) == [[(first, "expired", 1)], [(second, "expired", 1), (first, "expired", 1)]]
    assert each.drain(first) == each.drain(second) == []


def test_a_full_queue_can_be_its_own_dead_letter_target(each):
    queue = each.queue(max_length=1, dead_letter_exchange="")
    each.publish(queue, "dropped", "kept")
    each.wait_for_count(queue, 1)
    each.quiet()
    assert each.drain(queue) == ["kept"]


def test_a_full_queue_drops_its_head(each, dead):
    queue = each.queue(max_length=3, dead_letter_exchange=dead)
    each.channel.confirm_delivery()
    each.publish(queue, *range(5))
    letters = each.receive(each.consume(dead), 2)
    assert (bodies(letters), deaths(letters[0])) == (["0", "1"], [(queue, "maxlen", 1)])
    assert each.drain(queue) == ["2", "3", "4"]


@pytest.mark.parametrize("overflow", ["drop-head", "reject-publish"])
def test_the_length_counts_only_waiting_messages(each, overflow):
    queue = each.filled(2, max_length=2, overflow=overflow)
    each.get(queue, auto_ack=False)
    each.get(queue, auto_ack=False)
    each.channel.confirm_delivery()
    each.publish(queue, "a", "b")
    each.quiet()
    assert each.drain(queue) == ["a", "b"]


@pytest.mark.parametrize("overflow", ["reject-publish", "reject-publish-dlx"])
def test_a_full_queue_can_refuse_messages(each, dead, overflow):
    queue = each.queue(max_length=2, overflow=overflow, dead_letter_exchange=dead)
    each.channel.confirm_delivery()
    each.publish(queue, "a", "b")
    with pytest.raises(NackError):
        each.publish(queue, "refused")
    assert each.get(queue).body == b"a"
    each.publish(queue, "c")
    assert each.drain(queue) == ["b", "c"]
    expected = [(b"refused", [(queue, "maxlen", 1)])] if overflow == "reject-publish-dlx" else []
    assert [(letter.body, deaths(letter)) for letter in each.receive_only(each.consume(dead), len(expected))] == expected


def test_a_burst_fills_a_refusing_queue_exactly(each):
    queue = each.queue(max_length=5, overflow="reject-publish")
    each.publish(queue, *range(20))
    each.wait_for_count(queue, 5)
    assert each.drain(queue) == list("01234")


def test_a_queue_that_refuses_does_not_affect_the_others(each):
    exchange, full = each.exchange("fanout"), each.filled(1, max_length=1, overflow="reject-publish")
    each.channel.queue_bind(full, exchange)
    other = each.temporary(exchange)
    each.channel.confirm_delivery()
    with pytest.raises(NackError):
        each.publish("", "partly stored", exchange=exchange)
    assert each.get(other).body == b"partly stored"


def test_a_volatile_queue_limits_its_bytes(connect):
    client = connect(volatile=True)
    queue = client.queue(max_length_bytes=10)
    client.publish(queue, "aaaa", "bbbb", "cccc")
    assert client.drain(queue) == ["bbbb", "cccc"]


def test_the_delivery_limit_ends_the_retries(client):
    dead = client.queue()
    queue = client.queue(queue_type="quorum", delivery_limit=2, dead_letter_exchange="", dead_letter_routing_key=dead)
    client.publish(queue, "poison")
    inbox = client.consume(queue)
    for count in range(1, 4):
        client.channel.basic_reject(client.receive(inbox, count)[-1].method.delivery_tag, requeue=True)
    assert deaths(client.get(dead)) == [(queue, "delivery_limit", 1)]
    assert [(message.properties.headers or {}).get("x-delivery-count", 0) for message in inbox] == [0, 1, 2]


def test_only_quorum_queues_have_a_default_delivery_limit(client):
    dead = client.temporary()
    for arguments, deliveries in [({}, 25), ({"queue_type": "quorum"}, 21)]:
        inbox = client.consume(client.filled(1, dead_letter_exchange="", dead_letter_routing_key=dead, **arguments))
        for count in range(1, deliveries + 1):
            client.channel.basic_reject(client.receive(inbox, count)[-1].method.delivery_tag, requeue=True)
    assert deaths(client.get(dead))[0][1] == "delivery_limit"
    assert client.drain(dead) == []


def test_a_message_that_a_client_publishes_again_is_no_cycle(each):
    entry = work = each.queue()
    for _ in range(2):
        entry = each.queue(message_ttl=1, dead_letter_exchange="", dead_letter_routing_key=entry)
    headers = None
    for _ in range(3):
        each.publish(entry, "job", headers=headers)
        headers = each.get(work).properties.headers
        assert all(name.startswith("x-") for name in headers)

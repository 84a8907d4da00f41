"""Each argument in RabbitMQ's manual is applied, refused, or a hint that changes no result."""

import pika
import pytest
from client import bodies, unique

HINTS = {
    "queue_leader_locator": "balanced",
    "queue_master_locator": "min-masters",
    "queue_mode": "lazy",
    "queue_version": 2,
}
QUORUM_HINTS = {
    "quorum_initial_group_size": 1,
    "quorum_target_group_size": 1,
    "max_in_memory_length": 1,
    "max_in_memory_bytes": 1,
}
# The other modules test what the remaining arguments do.
REFUSED = [
    {"max_age": "1D"},
    {"queue_type": "quorum", "dead_letter_strategy": "always"},
    {"queue_type": "quorum", "consumer_timeout": "soon"},
    {"queue_type": "stream", "message_ttl": 1000},
    {"queue_type": "stream", "max_length": 1},
    {"queue_type": "stream", "overflow": "reject-publish"},
    {"queue_type": "stream", "dead_letter_exchange": ""},
    {"queue_type": "stream", "max_priority": 1},
    {"queue_type": "stream", "delivery_limit": 1},
    {"queue_type": "stream", "dead_letter_strategy": "at-least-once"},
]


@pytest.mark.parametrize(
    "arguments",
    [{name: value} for name, value in HINTS.items()]
    + [{"queue_type": "quorum", name: value} for name, value in QUORUM_HINTS.items()],
    ids=str,
)
def test_a_hint_of_a_queue_changes_no_result(client, arguments):
    assert client.drain(client.filled(3, **arguments)) == ["0", "1", "2"]


@pytest.mark.parametrize("arguments", [{"x-priority": -5}, {"x-cancel-on-ha-failover": True}])
def test_an_argument_changes_no_result_of_the_only_consumer(each, arguments):
    inbox = each.consume(each.filled(3), arguments=arguments)
    assert bodies(each.receive_only(inbox, 3)) == ["0", "1", "2"]


def test_a_standby_consumer_gets_only_what_the_active_one_has_no_room_for(each):
    queue, channel = each.queue(), each.connection.channel()
    standby = each.consume(queue, auto_ack=True)
    channel.basic_qos(prefetch_count=100)
    active = each.consume(queue, channel, arguments={"x-priority": 5})
    each.publish(queue, *range(103))
    assert bodies(each.receive_only(standby, 3)) == ["100", "101", "102"]
    channel.basic_ack(each.receive_only(active, 100)[-1].method.delivery_tag, multiple=True)
    channel.basic_cancel(active.tag)
    each.publish(queue, "later")
    assert each.receive(standby, 4)[-1].body == b"later"


def test_a_priority_that_is_no_number_is_refused(client):
    queue = client.queue()
    with client.refused(406, "x-priority"):
        client.consume(queue, arguments={"x-priority": "high"})


@pytest.mark.parametrize("arguments", REFUSED, ids=str)
def test_an_argument_without_effect_is_refused(client, arguments):
    with client.refused(406, "x-" + list(arguments)[-1].replace("_", "-")):
        client.queue(**arguments)


@pytest.mark.parametrize("argument", [{"delivery_limit": 1}, {"dead_letter_strategy": "at-least-once"}])
def test_a_temporary_queue_refuses_the_arguments_of_quorum_queues(connect, argument):
    client = connect(volatile=True)
    with client.refused(406, "invalid arg"):
        client.queue(**argument)


def test_a_limit_in_bytes_makes_the_oldest_messages_dead_letters(each):
    dead = each.queue()
    queue = each.queue(max_length_bytes=10, dead_letter_exchange="", dead_letter_routing_key=dead)
    each.publish(queue, "a", "bbbb", "cccc", "dddd")
    assert bodies(each.receive_only(each.consume(dead), 2)) == ["a", "bbbb"]
    assert each.drain(queue) == ["cccc", "dddd"]


def test_a_limit_in_bytes_refuses_messages_and_spares_unacknowledged_ones(each):
    queue = each.queue(max_length_bytes=10, overflow="reject-publish")
    each.channel.confirm_delivery()
    each.publish(queue, "aaaa", "bbbb")
    with pytest.raises(pika.exceptions.NackError):
        each.publish(queue, "cccc")
    each.publish(queue, "dd")
    each.get(queue, auto_ack=False)
    each.publish(queue, "eeee")
    assert each.drain(queue) == ["bbbb", "dd", "eeee"]


# RabbitMQ looks for a queue again only after three minutes.
@pytest.mark.quipu
def test_a_dead_letter_that_must_arrive_waits_for_its_queue_and_holds_up_no_other(client):
    exchange, first, second = client.exchange(), client.queue(), client.queue()
    queue = client.queue(
        queue_type="quorum",
        overflow="reject-publish",
        dead_letter_exchange=exchange,
        dead_letter_strategy="at-least-once",
        message_ttl=1,
    )
    entry = client.exchange("fanout")
    client.channel.queue_bind(queue, entry)
    client.channel.queue_bind(first, exchange, "bound")
    for key in ["unbound", "bound", "unbound"]:
        client.publish(key, key, exchange=entry)
    assert client.get(first).body == b"bound"
    client.channel.queue_bind(second, exchange, "unbound")
    assert bodies(client.receive_only(client.consume(second), 2)) == ["unbound"] * 2


def test_a_queue_whose_dead_letters_wait_can_be_deleted(client):
    queue = client.queue(
        queue_type="quorum",
        overflow="reject-publish",
        dead_letter_exchange=unique("missing"),
        dead_letter_strategy="at-least-once",
    )
    client.publish(queue, "job")
    client.channel.basic_reject(client.get(queue, auto_ack=False).method.delivery_tag, requeue=False)
    client.channel.queue_delete(queue)
    assert not client.has_queue(queue)


@pytest.mark.parametrize("closed", ["channel", "connection"])
def test_a_close_counts_for_the_delivery_limit(client, connect, closed):
    dead = client.queue()
    queue = client.filled(
        2, queue_type="quorum", delivery_limit=2, dead_letter_exchange="", dead_letter_routing_key=dead
    )
    for _ in range(3):
        worker = connect()
        assert worker.get(queue, auto_ack=False).body == b"0"
        getattr(worker, closed).close()
        client.wait(lambda: client.status(queue).message_count + client.status(dead).message_count == 2, "it stays")
    assert (client.drain(dead), client.drain(queue)) == (["0"], ["1"])

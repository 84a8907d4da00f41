"""The declaration, the lifetime and the deletion of queues."""

import time

import pytest

import raw
from client import unique, x


def test_a_declaration_returns_the_counts(each):
    queue = each.filled(3)
    each.channel.basic_qos(prefetch_count=1)
    each.receive(each.consume(queue), 1)
    method = each.channel.queue_declare(queue, durable=not each.volatile, exclusive=each.volatile, arguments={"unknown": 1}).method
    assert (method.queue, method.message_count, method.consumer_count) == (queue, 2, 1)


def test_a_different_declaration_is_refused(client):
    queue, same = client.queue(max_length=5), {"durable": True, "arguments": x(max_length=5)}
    arguments = [{}, x(max_length=6), x(max_length=5, message_ttl=1000), x(max_length=5, dead_letter_exchange="dead")]
    for change in [{"durable": False}, {"auto_delete": True}, *({"arguments": table} for table in arguments)]:
        with client.refused(406, "PRECONDITION_FAILED - inequivalent arg"):
            client.channel.queue_declare(queue, **same | change)
    with client.refused(405):
        client.channel.queue_declare(queue, exclusive=True, **same)


@pytest.mark.parametrize(
    "arguments",
    [
        x(message_ttl=-1),
        x(message_ttl="1000"),
        x(expires=0),
        x(max_length=-1),
        x(overflow="unknown"),
        x(max_priority=256),
        x(dead_letter_exchange=1),
        x(dead_letter_routing_key="without an exchange"),
        x(queue_type="unknown"),
    ],
    ids=str,
)
def test_an_invalid_argument_is_refused(client, arguments):
    queue = unique("queue")
    with client.refused(406):
        client.channel.queue_declare(queue, durable=True, arguments=arguments)
    assert not client.has_queue(queue)


def test_any_text_is_a_name(each):
    stem = unique("name")
    names = [f"{stem} a/b", f"{stem} a:b", f"{stem}.größe", f"__{stem}", f"vh-{stem}.a", stem.ljust(255, "a"), stem.ljust(254, "a")]
    for index, name in enumerate(names):
        each.publish(each.queue(name), index)
    assert [each.drain(name) for name in names] == [[str(index)] for index in range(len(names))]


def test_an_empty_name_means_the_last_declared_queue(client):
    exchange, queue = client.exchange(), client.temporary()
    assert queue.startswith("amq.gen-")
    client.channel.queue_bind("", exchange, "key")
    client.publish("key", "found", exchange=exchange)
    assert client.drain("") == ["found"]


@pytest.mark.parametrize("name", ["", "named"])
def test_an_exclusive_queue_belongs_to_its_connection(client, connect, name):
    owner = connect()
    queue = owner.channel.queue_declare(name and unique(name), exclusive=True).method.queue
    actions = [
        lambda channel: channel.queue_declare(queue, passive=True),
        lambda channel: channel.basic_consume(queue, print),
        lambda channel: channel.basic_get(queue),
        lambda channel: channel.queue_bind(queue, "amq.direct"),
        lambda channel: channel.queue_purge(queue),
        lambda channel: channel.queue_delete(queue),
    ]
    assert [client.code(action) for action in actions] == [405] * len(actions)
    owner.channel.close()
    owner.channel = owner.connection.channel()
    client.publish(queue, "anyone publishes")
    assert owner.get(queue).body == b"anyone publishes"
    owner.connection.close()
    assert not client.has_queue(queue)


def test_an_exclusive_queue_ends_with_a_broken_connection(client, wire):
    queue = unique("queue")
    wire.open().send(raw.declare(queue, bits=4))
    wire.expect(raw.DECLARE_OK)
    with client.refused(405, "RESOURCE_LOCKED - cannot obtain exclusive access"):
        client.channel.queue_declare(queue, exclusive=True)
    wire.close()
    client.wait(lambda: not client.has_queue(queue), "the queue remains")
    client.channel.queue_declare(queue, exclusive=True)


@pytest.mark.parametrize("durable", [False, True])
def test_an_auto_delete_queue_ends_with_its_last_consumer(client, connect, durable):
    queue = unique("queue")
    with connect() as declarer:
        declarer.channel.queue_declare(queue, durable=durable, auto_delete=True)
        declarer.publish(queue, "kept")
        assert declarer.drain(queue) == ["kept"]
    other = connect()
    inbox = client.consume(queue)
    other.consume(queue)
    other.connection.close()
    assert client.has_queue(queue)
    client.channel.basic_cancel(inbox.tag)
    assert not client.has_queue(queue)


def test_an_unused_queue_expires(each):
    used = each.queue(expires=1000)
    inbox = each.consume(used)
    started, unused = time.monotonic(), each.queue(expires=1000)
    # Each declaration would count as a use, but a publish does not.
    returned = []
    each.channel.add_on_return_callback(lambda _, method, *__: returned.append(method.routing_key))

    def is_gone(queue):
        each.publish(queue, "probe", mandatory=True)
        each.quiet()
        return queue in returned

    each.wait(lambda: is_gone(unused), "the unused queue remains")
    assert time.monotonic() - started >= 1 and not is_gone(used)
    each.channel.basic_cancel(inbox.tag)
    each.wait(lambda: is_gone(used), "the queue remains after its consumer")
    assert not each.has_queue(used) and not each.has_queue(unused)


def test_purge_spares_unacknowledged_messages(each):
    queue = each.filled(5)
    tag = each.get(queue, auto_ack=False).method.delivery_tag
    assert each.channel.queue_purge(queue).method.message_count == 4
    assert each.channel.queue_purge(queue).method.message_count == 0
    each.channel.basic_nack(tag)
    each.publish(queue, "later")
    each.wait_for_count(queue, 2)
    assert each.drain(queue) == ["0", "later"]


def test_a_deletion_counts_and_drops_the_messages(each):
    queue = each.filled(3)
    assert each.channel.queue_delete(queue).method.message_count == 3
    assert each.channel.queue_delete(queue).method.message_count == 0
    assert not each.has_queue(queue)
    each.publish(each.queue(queue, max_length=5), "new")
    assert each.drain(queue) == ["new"]


def test_a_deletion_can_have_conditions(each):
    queue, other = each.filled(1), each.connection.channel()
    with each.refused(406, "not empty"):
        each.channel.queue_delete(queue, if_empty=True)
    inbox = each.receive(each.consume(queue, other, auto_ack=True), 1)
    with each.refused(406, "in use"):
        each.channel.queue_delete(queue, if_unused=True)
    other.basic_cancel(inbox.tag)
    each.channel.queue_delete(queue, if_unused=True, if_empty=True)
    assert not each.has_queue(queue)

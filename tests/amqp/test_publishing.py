"""Confirms, returns, transactions and the contents of messages."""

import datetime
import decimal
import random
import struct

import pika
import pytest
from pika.exceptions import UnroutableError

import raw
from client import bodies, unique


def test_only_mandatory_messages_are_returned(client):
    exchange, returned = client.exchange(), []
    client.channel.add_on_return_callback(lambda _, *message: returned.append(message))
    client.temporary(exchange, "bound")
    client.publish("nowhere", "dropped", exchange=exchange)
    client.publish("bound", "routed", exchange=exchange, mandatory=True)
    client.publish("nowhere", "returned", exchange=exchange, mandatory=True, headers={"a": 1})
    [(method, properties, body)] = client.wait(lambda: returned, "nothing is returned")
    assert (method.reply_code, method.reply_text, method.exchange, method.routing_key) == (312, "NO_ROUTE", exchange, "nowhere")
    assert (properties.headers, body) == ({"a": 1}, b"returned")


def test_a_return_precedes_its_confirm(client):
    client.channel.confirm_delivery()
    client.publish(unique("missing"), "dropped")
    with pytest.raises(UnroutableError):
        client.publish(unique("missing"), "returned", mandatory=True)


def test_a_cycle_of_alternate_exchanges_returns_the_message(client):
    first = unique("exchange")
    client.channel.exchange_declare(first, arguments={"alternate-exchange": client.exchange(arguments={"alternate-exchange": first})})
    client.channel.confirm_delivery()
    with pytest.raises(UnroutableError):
        client.publish("key", "returned", exchange=first, mandatory=True)


def test_another_connection_finds_a_confirmed_message(client, connect):
    queue, reader = client.queue(), connect()
    client.channel.confirm_delivery()
    for number in range(10):
        client.publish(queue, number, delivery_mode=2)
        assert reader.drain(queue) == [str(number)]


def test_each_publish_is_confirmed_once(client, wire):
    queues, count = [client.queue(), client.queue(), client.temporary(), unique("missing")], 1000
    wire.open().send(raw.method(raw.SELECT, b"\0"))
    wire.expect(raw.SELECT_OK)
    wire.send(*(raw.message(queues[number % 4], b"%d" % number) for number in range(count)))
    unconfirmed = set(range(1, count + 1))
    while unconfirmed:
        tag, multiple = struct.unpack(">Q?", wire.expect(raw.ACK))
        unconfirmed.remove(tag)
        if multiple:
            unconfirmed -= set(range(tag))
    for first, queue in enumerate(queues[:3]):
        inbox = client.receive(client.consume(queue, auto_ack=True), count // 4)
        assert bodies(inbox) == [str(number) for number in range(first, count, 4)]


def test_a_transaction_holds_back_publishes(each):
    queue = each.queue()
    each.channel.tx_select()
    each.publish(queue, "rolled back")
    each.channel.tx_rollback()
    each.publish(queue, "one", "two")
    assert each.drain(queue) == []
    each.channel.tx_commit()
    each.publish(queue, "never committed")
    each.channel.close()
    each.channel = each.connection.channel()
    assert each.drain(queue) == ["one", "two"]


def test_a_transaction_holds_back_acknowledgements(each):
    queue = each.filled(3)
    each.channel.tx_select()
    tags = [each.get(queue, auto_ack=False).method.delivery_tag for _ in range(3)]
    each.channel.basic_ack(tags[1], multiple=True)
    each.channel.tx_rollback()
    assert each.drain(queue) == []
    each.channel.basic_ack(tags[1])
    each.channel.tx_commit()
    each.channel.basic_ack(tags[2])
    each.channel.close()
    each.channel = each.connection.channel()
    each.wait_for_count(queue, 2)
    assert each.drain(queue) == ["0", "2"]


def test_transactions_and_confirms_exclude_each_other(client):
    actions = [
        lambda channel: channel.tx_commit(),
        lambda channel: channel.tx_rollback(),
        lambda channel: (channel.tx_select(), channel.confirm_delivery()),
        lambda channel: (channel.confirm_delivery(), channel.tx_select()),
    ]
    assert [client.code(action) for action in actions] == [406] * len(actions)


def test_all_properties_arrive_unchanged(each):
    moment = datetime.datetime(2026, 12, 27, 9, 30, tzinfo=datetime.UTC)
    headers = {"text": "größe", "empty": "", "number": "12", "bytes": b"\0\xff", "void": None, "time": moment}
    headers |= {"decimal": decimal.Decimal("-1.25"), "table": {"array": [1, "two", {"three": True}]}, "large": 2**40}
    # Quipu stores properties in record headers with these names.
    headers |= {"content-type": "a header", "amqp-type": "another header"}
    properties = pika.BasicProperties(
        content_type="text/plain",
        content_encoding="gzip",
        headers=headers,
        delivery_mode=2,
        priority=200,
        correlation_id="correlation",
        reply_to="replies",
        expiration="600000",
        message_id="message",
        timestamp=1_800_000_000,
        type="type",
        user_id="guest",
        app_id="application",
        cluster_id="cluster",
    )
    queue = each.queue()
    for sent in [properties, pika.BasicProperties(), pika.BasicProperties(headers={}, content_type="", priority=0, timestamp=0)]:
        each.channel.basic_publish("", queue, bytes(range(256)), sent)
        message = each.get(queue)
        assert (vars(message.properties), message.body) == (vars(sent), bytes(range(256)))


def test_each_field_type_keeps_its_encoding(each, wire):
    numbers = {"b": (">b", -128), "B": (">B", 255), "s": (">h", -32768), "u": (">H", 65535), "I": (">i", -(2**31))}
    numbers |= {"i": (">I", 2**32 - 1), "l": (">q", -(2**63)), "f": (">f", 0.1), "d": (">d", 1e-300), "T": (">Q", 1_800_000_000)}
    values = [kind.encode() + struct.pack(*number) for kind, number in numbers.items()]
    values += [b"t\1", b"t\0", b"D\2\0\0\1\0", b"V", b"d" + struct.pack(">d", -0.0)]
    values += [kind + raw.long(data) for kind in (b"S", b"x") for data in (b"", b"text", b"\xff\0")]
    values += [b"A" + raw.long(b"".join(values)), b"F" + raw.table(z=b"V", a=b"b\1"), b"A" + raw.long(b""), b"F" + raw.table()]
    properties = raw.HAS_HEADERS + raw.table(**{f"field{index:02}": value for index, value in enumerate(values)})
    queue = unique("queue")
    wire.open().send(raw.declare(queue, 4 if each.volatile else 2), raw.message(queue, b"body", properties), raw.consume(queue))
    for name in (raw.DECLARE_OK, raw.CONSUME_OK, raw.DELIVER):
        wire.expect(name)
    assert wire.content() == (properties, [b"body"])


def test_bodies_of_all_sizes_arrive_unchanged(each):
    queue = each.queue()
    each.channel.confirm_delivery()
    for size in [0, 1, raw.MAX_FRAME_BYTES - 8, raw.MAX_FRAME_BYTES - 7, 8 << 20]:
        body = random.randbytes(size)
        each.channel.basic_publish("", queue, body)
        is_equal = each.get(queue).body == body
        assert is_equal, size


def test_deliveries_respect_the_negotiated_frame_size(client, wire):
    queue = client.queue()
    client.publish(queue, "x" * 50_000)
    wire.open(frame_bytes=8192).send(raw.consume(queue))
    wire.expect(raw.CONSUME_OK)
    wire.expect(raw.DELIVER)
    _, parts = wire.content()
    assert b"".join(parts) == b"x" * 50_000 and max(map(len, parts)) <= 8192 - 8


@pytest.mark.parametrize("properties", [{"user_id": "other"}, {"expiration": "soon"}, {"expiration": "-1"}], ids=str)
def test_an_invalid_property_closes_the_channel(client, properties):
    queue = client.temporary()
    with client.refused(406):
        client.publish(queue, "refused", **properties)
    assert client.drain(queue) == []

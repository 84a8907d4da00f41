"""The handshake, heartbeats and bad input."""

import struct
import time

import pytest
from pika.exceptions import ProbableAccessDeniedError

import raw
from client import bodies, unique
from raw import BODY, frame, header, method, publish


def nested(depth, kind=b"F"):
    """Returns a table with tables or arrays inside each other."""
    value = b"V"
    for _ in range(depth):
        value = b"F" + raw.table(a=value) if kind == b"F" else b"A" + raw.long(value)
    return raw.table(a=value)


def test_the_broker_announces_its_limits(wire):
    assert wire.log_in() == (2047, raw.MAX_FRAME_BYTES, 60)


def test_the_broker_announces_its_capabilities(client):
    names = ["basic_nack", "consumer_cancel_notify", "exchange_exchange_bindings", "publisher_confirms"]
    assert all(getattr(client.connection, f"{name}_supported") for name in names)


def test_amqplain_is_a_mechanism(wire):
    wire.log_in("AMQPLAIN", raw.table(LOGIN=b"S" + raw.long(b"guest"), PASSWORD=b"S" + raw.long(b"guest"))[4:])


def test_an_unknown_vhost_is_refused(connect):
    with pytest.raises(ProbableAccessDeniedError, match="530"):
        connect(virtual_host="missing")


def test_heartbeats_keep_a_connection_and_silence_ends_it(client, wire):
    queue = client.filled(1)
    wire.open(heartbeat=1).send(raw.consume(queue))
    wire.expect(raw.CONSUME_OK)
    wire.expect(raw.DELIVER)
    wire.content()
    end = time.monotonic() + 3.5
    while time.monotonic() < end:
        assert wire.read() == (raw.HEARTBEAT, 0, b"")
        wire.send(frame(raw.HEARTBEAT, 0, b""))
    assert client.try_get(queue) is None
    silent_since = time.monotonic()
    assert client.get(queue).method.redelivered
    assert 1 <= time.monotonic() - silent_since < 8


@pytest.mark.parametrize("greeting", [b"GET / HTTP/1.1\r\n\r\n", b"AMQP\0\0\x0a\x00"])
def test_another_protocol_gets_a_protocol_header(wire, greeting):
    wire.send(greeting)
    answer = wire.input.read(8)
    assert len(answer) == 8 and answer.startswith(b"AMQP")
    assert wire.read() is None


def test_no_method_is_accepted_before_the_login(client, wire):
    queue = unique("queue")
    wire.send(raw.GREETING)
    wire.expect(raw.START)
    wire.send(method(raw.CHANNEL_OPEN, b"\0"), raw.declare(queue, bits=2))
    assert wire.next_method()[0] in (None, raw.CLOSE)
    assert not client.has_queue(queue)


BAD_FRAMES = {
    "wrong end octet": (501, method(raw.QOS, bytes(7))[:-1] + b"\0"),
    "unknown frame type": (501, frame(9, 1, b"")),
    "oversized frame": (501, publish("key") + header(200_000) + frame(BODY, 1, bytes(200_000))),
    "frame of 4 GiB": (501, struct.pack(">BHI", BODY, 1, 2**32 - 1) + bytes(100)),
    "heartbeat on a channel": (505, frame(raw.HEARTBEAT, 1, b"")),
    "truncated method": (501, method(raw.DECLARE, b"\0\0\x09abc")),
    "channel that is not open": (504, raw.declare("queue", channel=2)),
    "second open of a channel": (504, method(raw.CHANNEL_OPEN, b"\0")),
    "header without a method": (505, header(1)),
    "body without a method": (505, frame(BODY, 1, b"x")),
    "body without a header": (505, publish("key") + frame(BODY, 1, b"x")),
    "method instead of a header": (505, publish("key") + publish("key")),
    "method instead of a body": (505, publish("key") + header(1) + publish("key")),
    "immediate": (540, raw.message("key", b"x", bits=2)),
}


@pytest.mark.parametrize("name", BAD_FRAMES)
def test_a_bad_frame_closes_only_its_connection(client, wire, name):
    code, data = BAD_FRAMES[name]
    wire.open().send(data)
    assert wire.closing_code() == code
    client.sync()


# RabbitMQ answers these with an internal error or without a code, so any close is accepted.
MALFORMED = {
    "unknown class": method((99, 10)),
    "unknown method": method((60, 99)),
    "empty method": frame(raw.METHOD, 1, b""),
    "method of the broker": method(raw.DECLARE_OK, raw.short("queue") + bytes(8)),
    "method on channel 0": raw.declare("queue", channel=0),
    "unknown field type": raw.declare("queue", arguments=raw.table(a=b"?")),
    "table beyond its frame": raw.declare("queue", arguments=b"\xff\xff\xff\xff"),
    "string beyond its table": raw.declare("queue", arguments=raw.table(a=b"S\xff\xff\xff\xff")),
    "truncated header": publish("key") + frame(raw.HEADER, 1, b"\0\x3c"),
    "truncated properties": raw.message("key", b"x", raw.HAS_HEADERS + b"\0\0"),
}


@pytest.mark.parametrize("name", MALFORMED)
def test_a_malformed_method_closes_only_its_connection(client, wire, name):
    wire.open().send(MALFORMED[name])
    assert wire.next_method()[0] in (None, raw.CLOSE)
    client.sync()


def test_a_reused_consumer_tag_closes_the_connection(client, wire):
    queue = client.queue()
    wire.open().send(raw.consume(queue))
    wire.expect(raw.CONSUME_OK)
    wire.send(raw.consume(queue))
    assert wire.closing_code() == 530


def test_an_oversized_message_closes_the_channel(client):
    queue = client.temporary()
    with client.refused(406, "larger than"):
        client.channel.basic_publish("", queue, bytes((16 << 20) + 1))
    assert client.drain(queue) == []


@pytest.mark.parametrize("kind", [b"F", b"A"])
def test_deep_nesting_does_not_harm_the_broker(client, wire, kind):
    """RabbitMQ accepts any depth. A broker may also refuse it, but it must answer."""
    queue = client.queue()
    wire.open().send(method(raw.SELECT, b"\0"))
    wire.expect(raw.SELECT_OK)
    wire.send(raw.message(queue, b"deep", raw.HAS_HEADERS + nested(15_000, kind)))
    assert wire.next_method()[0] in (raw.ACK, raw.CHANNEL_CLOSE, raw.CLOSE)
    client.channel.queue_purge(queue)
    client.publish(queue, "later")
    assert client.drain(queue) == ["later"]


@pytest.mark.quipu
@pytest.mark.parametrize(
    ("data", "code"),
    [
        (raw.declare("queue", arguments=nested(15_000)), raw.CLOSE),
        (publish("key") + header(1) + frame(BODY, 1, b"too long"), raw.CLOSE),
        (publish("key") + header(2**63), raw.CHANNEL_CLOSE),
    ],
    ids=["deep arguments", "body above its size", "body of 8 EiB"],
)
def test_quipu_refuses_unbounded_input_at_once(client, wire, data, code):
    wire.open().send(data)
    wire.expect(code)
    client.sync()


def test_a_closing_channel_discards_frames_and_can_be_opened_again(client, wire):
    queue = client.temporary()
    wire.open().send(method(raw.ACK, struct.pack(">Q?", 7, False)))
    arguments = wire.expect(raw.CHANNEL_CLOSE)
    # Spring AMQP classifies errors by the class and the method at the end.
    assert struct.unpack(">HHH", arguments[:2] + arguments[-4:]) == (406, *raw.ACK)
    wire.send(raw.message(queue, b"discarded"), method(raw.CHANNEL_CLOSE, b"\0\xc8" + bytes(5)))
    wire.expect(raw.CHANNEL_CLOSE_OK)
    wire.send(method(raw.CHANNEL_CLOSE_OK), method(raw.CHANNEL_OPEN, b"\0"))
    wire.expect(raw.CHANNEL_OPEN_OK)
    wire.send(raw.message(queue, b"accepted"))
    assert client.get(queue).body == b"accepted"


def test_the_frames_of_channels_can_alternate(client, wire):
    queue = client.temporary()
    wire.open().send(method(raw.CHANNEL_OPEN, b"\0", 2))
    wire.expect(raw.CHANNEL_OPEN_OK)
    data = publish(queue) + publish(queue, channel=2) + header(3) + header(3, channel=2)
    data += frame(BODY, 1, b"o") + frame(raw.HEARTBEAT, 0, b"") + frame(BODY, 2, b"two") + frame(BODY, 1, b"ne")
    for octet in data:
        wire.send(bytes([octet]))
    assert sorted(bodies([client.get(queue), client.get(queue)])) == ["one", "two"]


def test_an_incomplete_message_is_not_stored(client, wire):
    queue = client.queue()
    wire.open().send(raw.message(queue, b"whole"), publish(queue), header(10), frame(BODY, 1, b"half"))
    assert client.get(queue).body == b"whole"
    wire.close()
    client.quiet()
    assert client.drain(queue) == []


def test_a_consumer_that_never_reads_does_not_stop_the_queue(client, wire):
    queue, count = client.queue(), 300
    wire.open().send(raw.consume(queue))
    wire.expect(raw.CONSUME_OK)
    client.channel.confirm_delivery()
    client.publish(queue, *(f"{number:<100000}" for number in range(count)))
    inbox = client.consume(queue, auto_ack=True)
    client.publish(queue, *range(count, count + 10))
    client.receive(inbox, 1)
    wire.close()
    assert sorted(map(int, bodies(client.receive(inbox, count + 10)))) == list(range(count + 10))

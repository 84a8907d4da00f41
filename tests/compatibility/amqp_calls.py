"""The few calls of AMQP 0-9-1 that the archives need.

A call is a request and the frames of its reply. Each frame is a list of byte strings that it must
contain, because later versions may add properties and headers.
"""

import socket
import struct

from node import PATIENCE


def short(text):
    return bytes([len(text.encode())]) + text.encode()


def long(data):
    return struct.pack(">I", len(data)) + data


def field(name, value):
    if isinstance(value, int):
        return short(name) + b"I" + struct.pack(">i", value)
    return short(name) + b"S" + long(value.encode())


def table(fields):
    return long(b"".join(field(*it) for it in fields.items()))


def frame(kind, payload, channel=1):
    return struct.pack(">BH", kind, channel) + long(payload) + b"\xce"


def method(class_id, method_id):
    return struct.pack(">HH", class_id, method_id)


def call(class_id, method_id, arguments, channel=1):
    """A method whose reply has the next id."""
    request = frame(1, method(class_id, method_id) + arguments, channel)
    return request, [[method(class_id, method_id + 1)]]


def connect(vhost="/"):
    """Opens a connection and a channel with confirms."""
    login = table({}) + short("PLAIN") + long(b"\0guest\0guest") + short("en_US")
    return [
        (b"AMQP\0\0\x09\x01", [[method(10, 10)]]),
        (frame(1, method(10, 11) + login, 0), [[method(10, 30)]]),
        (frame(1, method(10, 31) + struct.pack(">HIH", 1, 131072, 0), 0), []),
        call(10, 40, short(vhost) + b"\0\0", 0),
        call(20, 10, b"\0"),
        call(85, 10, b"\0"),
    ]


def session(calls, vhost="/"):
    """Closing the channel returns its messages without counting a failure."""
    reason = struct.pack(">HBHH", 200, 0, 0, 0)
    return [*connect(vhost), *calls, call(20, 40, reason), call(10, 50, reason, 0)]


def publish(exchange, key, body, headers=None, priority=0, user=None):
    request = frame(1, method(60, 40) + b"\0\0" + short(exchange) + short(key) + b"\0")
    properties = short("text/plain") + table(headers or {}) + bytes([2, priority])
    flags = 0xB800
    if user:
        flags, properties = flags | 0x10, properties + short(user)
    request += frame(2, struct.pack(">HHQH", 60, 0, len(body), flags) + properties)
    return request + frame(3, body.encode()), [[method(60, 80)]]


def get(queue, body, headers=None, user=None):
    """Expects a message, and leaves it unacknowledged. Nested fields count as headers."""
    request, reply = call(60, 70, b"\0\0" + short(queue) + b"\0")
    properties = [short("text/plain"), *(field(*it) for it in (headers or {}).items())]
    if user:
        # The delivery mode and the priority precede the property, but not a header.
        properties.append(bytes([2, 0]) + short(user))
    return request, [*reply, properties, [frame(3, body.encode())]]


def get_nothing(queue):
    return get(queue, "")[0], [[method(60, 72)]]


def ack(tag):
    return frame(1, method(60, 80) + struct.pack(">QB", tag, 0)), []


def reject(tag):
    return frame(1, method(60, 90) + struct.pack(">QB", tag, 0)), []


def perform(address, calls):
    """Returns the connection, which keeps its messages while it is open."""
    host, port = address.split(":")
    connection = socket.create_connection((host, int(port)), PATIENCE)
    with connection.makefile("rb") as reader:
        for request, reply in calls:
            connection.sendall(request)
            for parts in reply:
                head = reader.read(7)
                received = head + reader.read(int.from_bytes(head[3:], "big") + 1)
                assert all(it in received for it in parts), (request, parts, received)
    return connection

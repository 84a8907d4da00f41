"""A client that writes its own frames, for input that libraries refuse to send."""

import collections
import contextlib
import socket
import struct

from client import TIMEOUT

GREETING = b"AMQP\0\0\x09\x01"
METHOD, HEADER, BODY, HEARTBEAT = 1, 2, 3, 8
MAX_FRAME_BYTES = 131_072
START, START_OK, TUNE, TUNE_OK = (10, 10), (10, 11), (10, 30), (10, 31)
OPEN, OPEN_OK, CLOSE, CLOSE_OK = (10, 40), (10, 41), (10, 50), (10, 51)
CHANNEL_OPEN, CHANNEL_OPEN_OK, CHANNEL_CLOSE, CHANNEL_CLOSE_OK = (20, 10), (20, 11), (20, 40), (20, 41)
DECLARE, DECLARE_OK = (50, 10), (50, 11)
QOS, CONSUME, CONSUME_OK = (60, 10), (60, 20), (60, 21)
PUBLISH, DELIVER, ACK = (60, 40), (60, 60), (60, 80)
SELECT, SELECT_OK = (85, 10), (85, 11)
HAS_HEADERS = b"\x20\0"
NO_PROPERTIES = b"\0\0"

Frame = collections.namedtuple("Frame", "kind channel payload")


def short(text):
    data = text.encode() if isinstance(text, str) else text
    return bytes([len(data)]) + data


def long(data):
    return struct.pack(">I", len(data)) + data


def table(**fields):
    """Each value is a type octet with the encoded value."""
    return long(b"".join(short(name) + value for name, value in fields.items()))


def frame(kind, channel, payload):
    return struct.pack(">BH", kind, channel) + long(payload) + b"\xce"


def method(name, arguments=b"", channel=1):
    return frame(METHOD, channel, struct.pack(">HH", *name) + arguments)


def header(size, properties=NO_PROPERTIES, channel=1):
    return frame(HEADER, channel, struct.pack(">HHQ", 60, 0, size) + properties)


def publish(key, bits=0, channel=1):
    return method(PUBLISH, b"\0\0" + short("") + short(key) + bytes([bits]), channel)


def message(key, body, properties=NO_PROPERTIES, bits=0):
    return publish(key, bits) + header(len(body), properties) + (frame(BODY, 1, body) if body else b"")


def declare(queue, bits=0, arguments=b"\0\0\0\0", channel=1):
    return method(DECLARE, b"\0\0" + short(queue) + bytes([bits]) + arguments, channel)


def consume(queue, channel=1):
    return method(CONSUME, b"\0\0" + short(queue) + short("tag") + b"\0" + table(), channel)


class Raw:
    def __init__(self, port, timeout=TIMEOUT):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout)
        self.input = self.socket.makefile("rb")

    def close(self):
        self.input.close()
        self.socket.close()

    def send(self, *parts):
        # The broker may close the socket before it has read all of a bad input.
        with contextlib.suppress(ConnectionError):
            self.socket.sendall(b"".join(parts))

    def read(self):
        """Returns the next frame, or None if the broker has closed the socket."""
        with contextlib.suppress(ConnectionError):
            if start := self.input.read(7):
                kind, channel, size = struct.unpack(">BHI", start)
                rest = self.input.read(size + 1)
                assert rest[size:] == b"\xce"
                return Frame(kind, channel, rest[:size])
        return None

    def next_method(self):
        """Returns the name and the arguments of the next method."""
        for found in iter(self.read, None):
            if found.kind == METHOD:
                return struct.unpack(">HH", found.payload[:4]), found.payload[4:]
        return None, b""

    def expect(self, name):
        found, arguments = self.next_method()
        if found != name and found in (None, CLOSE):
            raise ConnectionError(f"the broker closed the connection instead of sending {name}: {arguments}")
        assert found == name, arguments
        return arguments

    def content(self):
        """Returns the encoded properties and the body frames that follow a method."""
        payload, parts = self.read().payload, []
        while sum(map(len, parts)) < int.from_bytes(payload[4:12]):
            parts.append(self.read().payload)
        return payload[12:], parts

    def log_in(self, mechanism="PLAIN", response=b"\0guest\0guest"):
        self.send(GREETING)
        self.expect(START)
        self.send(method(START_OK, table() + short(mechanism) + long(response) + short("en_US"), 0))
        return struct.unpack(">HIH", self.expect(TUNE))

    def open(self, heartbeat=0, frame_bytes=MAX_FRAME_BYTES):
        """Opens the connection and channel 1."""
        self.log_in()
        self.send(method(TUNE_OK, struct.pack(">HIH", 2047, frame_bytes, heartbeat), 0), method(OPEN, short("/") + b"\0\0", 0))
        self.expect(OPEN_OK)
        self.send(method(CHANNEL_OPEN, b"\0"))
        self.expect(CHANNEL_OPEN_OK)
        return self

    def closing_code(self, name=CLOSE):
        return int.from_bytes(self.expect(name)[:2])

"""The few Kafka requests that store data which the command line cannot write.

They are encoded here, so that a test can repeat the same bytes without a Kafka client.
"""

import socket
import struct

TIMESTAMP = 1_700_000_000_000
TRANSACTIONAL = 0x10
NO_PRODUCER = struct.pack(">qh", -1, -1)
# The end of a response with one partition, which has the index 0 and no error.
SHARE_GROUP_IS_RESET = b"\2" + bytes(10)
# The errors NOT_LEADER_OR_FOLLOWER and NOT_COORDINATOR.
MISDIRECTED = (b"\0\x06", b"\0\x10")
# The position of the error in the responses that do not end with it, by their API keys.
ERROR_POSITIONS = {0: -22, 22: 8, 91: 9}


def string(text):
    if text is None:
        return struct.pack(">h", -1)
    return struct.pack(">h", len(text)) + text.encode()


def sized(data):
    return struct.pack(">i", len(data)) + data


def one(element):
    """An array with one element."""
    return struct.pack(">i", 1) + element


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def short(data):
    """Bytes whose length fits into one byte of a zigzag varint, or None."""
    return b"\1" if data is None else bytes([2 * len(data)]) + data


def record(key, value, headers=()):
    fields = b"".join(short(name) + short(data) for name, data in headers)
    return short(bytes(3) + short(key) + short(value) + bytes([2 * len(headers)]) + fields)


def batch(encoded, producer, sequence, attributes):
    """A batch with one record."""
    body = struct.pack(">hiqq", attributes, 0, TIMESTAMP, TIMESTAMP) + producer
    body += struct.pack(">i", sequence) + one(encoded)
    return struct.pack(">q", 0) + sized(struct.pack(">ibI", -1, 2, crc32c(body)) + body)


def request(key, version, body):
    return sized(struct.pack(">hhi", key, version, 1) + string("compatibility") + body)


def exchange_with(address, message):
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), timeout=60) as connection:
        connection.sendall(message)
        stream = connection.makefile("rb")
        return stream.read(struct.unpack(">i", stream.read(4))[0])


def exchange(addresses, message):
    """Returns the response of the leader or the coordinator, among addresses with commas."""
    position = ERROR_POSITIONS.get(message[5], -2)
    for address in addresses.split(","):
        response = exchange_with(address, message)
        if response[position:][:2] not in MISDIRECTED:
            break
    return response


def send_all(address, messages):
    """Sends the requests without waiting for each response."""
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), timeout=60) as connection:
        stream = connection.makefile("rb")
        for first in range(0, len(messages), 100):
            part = messages[first : first + 100]
            connection.sendall(b"".join(part))
            for _ in part:
                stream.read(struct.unpack(">i", stream.read(4))[0])


def producer(number):
    """The encoded id and epoch of a producer that has not asked for them."""
    return struct.pack(">qh", number, 0)


def configure_cluster(name, value):
    """IncrementalAlterConfigs for the defaults of all brokers."""
    setting = string(name) + b"\0" + string(str(value))
    return request(44, 0, one(b"\4" + string("") + one(setting)) + b"\0")


def look_up(topic):
    """Asks for the metadata of a topic, which creates it."""
    return request(3, 1, one(string(topic)))


def init_producer(address, name=None):
    """Returns the encoded id and epoch of a new producer, or None while the node is not ready."""
    if name:
        exchange(address, request(10, 1, string(name) + b"\1"))
    response = exchange(address, request(22, 0, string(name) + struct.pack(">i", 900_000)))
    return response[10:20] if response[8:10] == b"\0\0" else None


def produce(topic, encoded, producer=NO_PRODUCER, sequence=-1, transactional_id=None):
    records = batch(encoded, producer, sequence, TRANSACTIONAL if transactional_id else 0)
    partitions = one(string(topic) + one(struct.pack(">i", 0) + sized(records)))
    return request(0, 3, string(transactional_id) + struct.pack(">hi", -1, 30_000) + partitions)


def produced(topic, offset):
    """The response to `produce` if the record has this offset."""
    partitions = one(string(topic) + one(struct.pack(">ihqq", 0, 0, offset, -1)))
    return struct.pack(">i", 1) + partitions + struct.pack(">i", 0)


def succeeds(address, message):
    """Sends a request whose response ends with an error code."""
    return exchange(address, message)[-2:] == b"\0\0"


def add_partition(name, producer, topic):
    return request(24, 0, string(name) + producer + one(string(topic) + one(struct.pack(">i", 0))))


def end_transaction(name, producer, commit):
    return request(26, 0, string(name) + producer + struct.pack(">?", commit))


def commit_offset(group, topic, offset, metadata):
    partition = struct.pack(">iq", 0, offset) + string(metadata)
    member = struct.pack(">i", -1) + string("") + struct.pack(">q", -1)
    return request(8, 2, string(group) + member + one(string(topic) + one(partition)))


def reset_share_group(group, topic):
    """AlterShareGroupOffsets has compact lengths, and a zero after each structure."""
    group, topic = (bytes([len(it) + 1]) + it.encode() for it in (group, topic))
    partition = struct.pack(">iq", 0, 0)
    return request(91, 0, b"\0" + group + b"\2" + topic + b"\2" + partition + bytes(3))


def fetch_offset(group, topic):
    return request(9, 1, string(group) + one(string(topic) + one(struct.pack(">i", 0))))


def fetched_offset(topic, offset, metadata):
    partition = struct.pack(">iq", 0, offset) + string(metadata) + b"\0\0"
    return struct.pack(">i", 1) + one(string(topic) + one(partition))

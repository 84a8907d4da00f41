"""A connection that keeps the type of each reply."""

import socket
from typing import NamedTuple


class Error(NamedTuple):
    text: str


def encode(*words):
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class Raw:
    def __init__(self, port, protocol=2, tls=None):
        self.socket = socket.create_connection(("127.0.0.1", port), 60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self.file = self.socket.makefile("rb")
        if protocol == 3:
            self.call("HELLO", 3)

    def close(self):
        self.file.close()
        self.socket.close()

    def send(self, *commands):
        self.socket.sendall(b"".join(encode(*command) for command in commands))

    def read(self):
        """A status and the kinds of null are strings, and a bulk string is bytes."""
        line = self.file.readline()
        if not line:
            raise ConnectionError("the server has closed the connection")
        mark, rest = line[:1], line[1:-2]
        if mark == b"-":
            return Error(rest.decode())
        if mark in b"+_" or mark != b":" and rest == b"-1":
            return line[:-2].decode()
        if mark == b":":
            return int(rest)
        if mark in b"$=":
            return self.file.read(int(rest) + 2)[:-2]
        if mark == b"%":
            return {self.read(): self.read() for _ in range(int(rest))}
        assert mark == b"*", line
        return [self.read() for _ in range(int(rest))]

    def pipeline(self, commands):
        self.send(*commands)
        return [self.read() for _ in commands]

    def call(self, *words):
        return self.pipeline([words])[0]

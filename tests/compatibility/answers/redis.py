"""Redis. A request is a command, quoted as in a shell. Replies keep their types of RESP."""

import shlex
import socket

from answers.front import Front
from fronts import resp
from node import PATIENCE


def read(stream):
    """Returns a bulk string as text, an array as a list, and other replies under their type."""
    line = stream.readline().decode().removesuffix("\r\n")
    assert line, "the node has closed the connection"
    kind, rest = line[0], line[1:]
    if kind in "$=" and rest != "-1":
        text = stream.read(int(rest) + 2)[:-2].decode(errors="backslashreplace")
        return text if kind == "$" else {kind: text}
    if kind in "*~>" and rest != "-1":
        elements = [read(stream) for _ in range(int(rest))]
        return elements if kind == "*" else {kind: elements}
    if kind == "%":
        return {kind: {read(stream): read(stream) for _ in range(int(rest))}}
    return {kind: rest}


class Redis(Front):
    requests = "redis"

    def start(self):
        super().start()
        host, port = self.node.redis.split(":")
        self.stream = socket.create_connection((host, int(port)), PATIENCE).makefile("rwb")

    def ask(self, request):
        self.stream.write(resp(shlex.split(request)).encode())
        self.stream.flush()
        reply = read(self.stream)
        return {"reply": reply}, isinstance(reply, dict) and "-" in reply


class Keyspace(Redis):
    requests = "keyspace"

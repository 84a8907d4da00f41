"""A TCP proxy in front of a local HTTP server, which can delay, change or end transfers."""

import contextlib
import socket
import threading
import time

from nodes import free_port

HOST = "127.0.0.1"
BUFFER_BYTES = 1 << 20
# Connections share a slow link in steps of this size.
SLOW_BUFFER_BYTES = 1 << 14


def hang_up(connection):
    """Unlike `close`, this wakes the threads that wait on the socket."""
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


class Proxy:
    """Tests set the faults as attributes."""

    def __init__(self, server_port):
        self.server_port, self.port = server_port, free_port()
        # The seconds that the proxy adds to each request.
        self.latency = 0
        # The bytes per second that all connections share, in both directions together.
        self.rate, self.free_at, self.lock = None, 0, threading.Lock()
        # A connection ends after it has carried this many bytes in one direction.
        self.connection_bytes = None
        # The proxy changes these bytes in the next request that has them, and resets the attribute.
        self.garble = None
        self.carried_bytes = 0
        self.endpoint = f"http://{HOST}:{self.port}"
        self.listener, self.connections, self.flowing = None, set(), threading.Event()
        self.heal()

    def heal(self):
        self.flowing.set()
        if self.listener is None:
            self.listener = socket.create_server((HOST, self.port), backlog=1024)
            threading.Thread(target=self.accept, args=[self.listener], daemon=True).start()

    def stall(self):
        """Keeps accepting connections, but holds all bytes back."""
        self.flowing.clear()

    def refuse(self):
        """Ends all connections and stops listening."""
        listener, self.listener = self.listener, None
        for connection in filter(None, [listener, *self.connections.copy()]):
            hang_up(connection)
        self.flowing.set()

    def accept(self, listener):
        with listener, contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.serve, args=[listener.accept()[0]], daemon=True).start()

    def serve(self, client):
        with client, contextlib.suppress(OSError), socket.create_connection((HOST, self.server_port)) as server:
            self.connections.add(client)
            # In HTTP/1.1, the first bytes after an answer start a new request.
            is_answered = threading.Event()
            is_answered.set()

            def delay():
                if is_answered.is_set():
                    is_answered.clear()
                    time.sleep(self.latency)

            answers = threading.Thread(target=self.copy, args=[server, client, is_answered.set], daemon=True)
            answers.start()
            self.copy(client, server, delay)
            answers.join()
            self.connections.discard(client)

    def pace(self, count):
        with self.lock:
            self.carried_bytes += count
            if not (rate := self.rate):
                return
            # A short credit makes up for threads that wake late.
            due = self.free_at = max(self.free_at, time.monotonic() - 0.05) + count / rate
        time.sleep(max(due - time.monotonic(), 0))

    def copy(self, source, target, before_sending):
        buffer = memoryview(bytearray(BUFFER_BYTES))
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            carried = 0
            while self.listener and (count := source.recv_into(buffer, SLOW_BUFFER_BYTES if self.rate else 0)):
                self.flowing.wait()
                before_sending()
                if (garble := self.garble) and (at := buffer.obj.find(garble, 0, count)) >= 0:
                    buffer[at] ^= 1
                    self.garble = None
                if limit := self.connection_bytes:
                    count = max(min(count, limit - carried), 0)
                    carried += count
                self.pace(count)
                target.sendall(buffer[:count])
                if limit and carried >= limit:
                    break
        hang_up(source)
        hang_up(target)

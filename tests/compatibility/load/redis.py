"""Clients of a Redis stream and of keys, which ask the nodes in turn."""

from contextlib import contextmanager

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from load.client import Client
from node import PATIENCE

LIFETIME_SECONDS = 86400


class UnknownResultError(Exception):
    pass


class Commands(Client):
    interruptions = (redis.ConnectionError, redis.exceptions.TryAgainError, UnknownResultError)

    def __init__(self, cluster):
        super().__init__(cluster)
        # A retry of the library would send a number twice.
        options = {"retry": Retry(NoBackoff(), 0), "protocol": 2, "decode_responses": True}
        options |= {"socket_timeout": PATIENCE, "socket_connect_timeout": PATIENCE}
        nodes = cluster.nodes.values()
        self.servers = {it: redis.from_url(f"redis://{it.redis}", **options) for it in nodes}

    @contextmanager
    def server(self):
        try:
            yield self.servers[self.next_node()]
        except redis.ResponseError as error:
            if "may have taken effect" in str(error):
                raise UnknownResultError(error) from error
            raise

    def call(self, command, *arguments):
        with self.server() as server:
            return server.execute_command(*command.split(), *arguments)

    def transaction(self, *commands):
        with self.server() as server, server.pipeline() as pipeline:
            for words in commands:
                pipeline.execute_command(*words)
            return pipeline.execute()


class Stream(Commands):
    name = "stream"

    def create(self):
        self.call(f"XGROUP CREATE {self.name} readers 0 MKSTREAM")

    def send(self):
        number = self.account.next_number()
        self.call(f"XADD {self.name} * number {number}")
        self.account.acknowledge([number])

    def receive(self):
        # The pending entries are those whose reply or acknowledgement was lost.
        for start in ("0", ">"):
            reply = self.call(f"XREADGROUP GROUP readers ada STREAMS {self.name} {start}")
            entries = {id: int(fields["number"]) for _, found in reply for id, fields in found}
            repeated = [it for it in entries.values() if it in self.account.reads]
            self.account.expect(start == "0" or not repeated, f"{repeated} came as new again")
            self.account.read(entries.values())
            if entries:
                self.call(f"XACK {self.name} readers {' '.join(entries)}")
                self.account.finish(entries.values())

    def stored(self):
        return [fields["number"] for _, fields in self.call(f"XRANGE {self.name} - +")]


class Keys(Commands):
    """Each number has a key, and replaces the value of `latest`. Every tenth key is deleted."""

    name = "keys"

    def create(self):
        self.latest = 0
        self.deleted = []
        self.call(f"SET latest 0 EX {LIFETIME_SECONDS}")

    def send(self):
        number = self.account.next_number()
        is_new = self.call(f"SET key:{number} {number} NX EX {LIFETIME_SECONDS}")
        self.account.expect(is_new, f"SET NX has found the new key {number}")
        if number % 10 == 0:
            self.call(f"DEL key:{number}")
            self.deleted.append(number)
            return
        self.account.acknowledge([number])
        self.call(f"SET latest {number} EX {LIFETIME_SECONDS}")
        self.latest = number

    def values(self, numbers):
        return self.call(f"MGET {' '.join(f'key:{it}' for it in numbers)}") if numbers else []

    def receive(self):
        written, found = self.latest, self.call("GET latest")
        self.account.expect(int(found or -1) >= written, f"GET returned {found} after {written}")
        numbers = self.account.unread()
        for number, value in zip(numbers, self.values(numbers), strict=True):
            self.account.expect(value == str(number), f"the key {number} has the value {value}")
        self.account.read(numbers)

    def audit(self):
        numbers = sorted(self.account.acknowledged)
        self.account.check_stored(int(it) for it in self.values(numbers) if it)
        returned = [it for it in self.values(self.deleted) if it]
        self.account.expect(not returned, f"deleted keys have returned: {returned}")
        left = self.call(f"TTL key:{numbers[0]}")
        self.account.expect(0 < left < LIFETIME_SECONDS, f"the first key expires in {left} s")

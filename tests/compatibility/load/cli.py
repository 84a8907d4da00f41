"""Clients of gRPC: the command lines of both releases, which take turns."""

import itertools
import json
import os
import subprocess

from load.client import Client

RECORDS_PER_COMMAND = 5


class CommandError(Exception):
    pass


class Commands(Client):
    interruptions = (CommandError,)
    # Each step starts a process.
    interval = 1

    def __init__(self, cluster):
        super().__init__(cluster)
        # The periods differ, so that each release reads what the other has written.
        self.senders = itertools.cycle((cluster.old, cluster.new))
        self.readers = itertools.cycle((cluster.old, cluster.old, cluster.new, cluster.new))

    def create(self):
        self.cluster.ok(self.cluster.old, f"{self.creation} {self.name} --partitions 2")

    def value(self, number):
        return number

    def send(self):
        numbers = [self.account.next_number() for _ in range(RECORDS_PER_COMMAND)]
        text = "".join(f"{self.value(it)}\n" for it in numbers)
        check(self.run(next(self.senders), self.sending, text))
        self.account.acknowledge(numbers)

    def receive(self):
        done = self.run(next(self.readers), f"{self.receiving} --format raw")
        numbers = [*map(int, done.stdout.split())]
        self.account.read(numbers)
        check(done)
        self.account.finish(numbers)

    def records(self):
        """Reads the whole topic."""
        done = check(self.run(next(self.readers), "consume --format json"))
        return [*map(json.loads, done.stdout.splitlines())]

    def run(self, binary, command, text=""):
        return self.cluster.run(binary, f"{command} {self.name}", text)


def check(done):
    if done.returncode != 0:
        raise CommandError(f"{done.args[0]}: {done.stderr}")
    return done


class Group(Commands):
    name = "group"
    creation, sending, receiving = "topic create", "produce", "consume --group readers"


class Queue(Commands):
    name = "queue"
    creation, sending, receiving = (
        "queue create",
        "queue send",
        "queue receive --wait 1s --count 20",
    )


class Follower(Commands):
    """One process of the old release reads through all restarts, and gets each record once."""

    name = "follower"
    creation, sending = "topic create", "produce"
    process = None

    def create(self):
        super().create()
        command = f"consume {self.name} --follow --from earliest --format raw".split()
        self.process = subprocess.Popen(
            [self.cluster.old, *command, "--broker", self.cluster.brokers], stdout=subprocess.PIPE
        )
        os.set_blocking(self.process.stdout.fileno(), False)
        self.incomplete = b""

    def receive(self):
        assert self.process.poll() is None, "the consumer has ended"
        *lines, self.incomplete = (self.incomplete + (self.process.stdout.read() or b"")).split(
            b"\n"
        )
        for number in map(int, lines):
            self.account.read([number])
            self.account.finish([number])

    def close(self):
        super().close()
        if self.process:
            self.process.kill()
            self.process.wait()

"""Runs one load in its own process, so that a crash of a client library spares the others.

Usage: worker.py DIRECTORY LOAD
"""

import contextlib
import hashlib
import importlib
import json
import pathlib
import random
import sys
import threading
import time

from journal import Journal, events
from loads import LOADS

VALUE_BYTES = 400
ERROR_BACKOFF = 1


class Worker(Journal):
    """Gives the roles of a load their addresses, their records and their journal."""

    def __init__(self, directory, name):
        super().__init__(directory, name)
        self.directory, self.name = directory, name
        self.plan = json.loads((directory / "plan.json").read_text())
        tries = (fields for _, kind, fields in events(directory, name) if kind == "try")
        self.next = max((int(first) + int(count) for first, count in tries), default=0)
        self.leftovers = []

    def port(self, protocol):
        return random.choice(self.plan["ports"][protocol])

    def addresses(self, protocol):
        return ",".join(f"127.0.0.1:{port}" for port in self.plan["ports"][protocol])

    def is_ending(self):
        return (self.directory / "ending").exists()

    def ticks(self, interval):
        """Paces a writer until the run ends. The jitter keeps the loads out of step."""
        if self.plan["is_fast"]:
            # The loads that create and delete topics have the long intervals.
            interval /= 8 if interval > 10 else 3
        while not self.is_ending():
            yield
            time.sleep(interval * random.uniform(0.5, 1.5))

    def take(self, count):
        """Returns the numbers of new records. No record is written twice, even after an error."""
        self.note("try", self.next, count)
        self.next += count
        return range(self.next - count, self.next)

    def value(self, number):
        filler = hashlib.shake_128(f"{self.name}{number}".encode()).hexdigest(
            VALUE_BYTES // 2
        )
        return f"{number}-{filler}"

    def acknowledged(self, numbers):
        for number in numbers:
            self.note("ack", number)

    def read(self, value, *place):
        text = (
            value.decode(errors="replace") if isinstance(value, bytes) else str(value)
        )
        number = text.partition("-")[0]
        if self.expect(
            number.isdecimal() and text == self.value(int(number)),
            f"{place} has the value {text}",
        ):
            self.note("read", number, *place)

    def expect(self, condition, text):
        if not condition:
            self.note("wrong", text)
        return condition

    @contextlib.contextmanager
    def round(self, remove):
        """Yields a new name, and calls `remove` for it and for those of failed rounds.

        Reused names would hide a leak for each name, and leftovers would look like one.
        """
        self.leftovers.append(f"{self.name}-{time.time_ns() // 1_000_000}")
        yield self.leftovers[-1]
        while self.leftovers:
            remove(self.leftovers[-1])
            self.leftovers.pop()
        self.note("round")

    def repeat(self, role):
        while True:
            try:
                role(self)
            except Exception as error:
                self.note("error", f"{role.__name__}: {error!r}")
            time.sleep(ERROR_BACKOFF)


def main():
    worker = Worker(pathlib.Path(sys.argv[1]), sys.argv[2])
    load = LOADS[worker.name]
    module = importlib.import_module(load.module)
    for role in load.roles:
        threading.Thread(
            target=worker.repeat, args=[getattr(module, role)], daemon=True
        ).start()
    # The input ends with the parent, so no worker outlives a run that is killed.
    sys.stdin.read()


if __name__ == "__main__":
    main()

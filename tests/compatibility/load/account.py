"""The account of one client's records, which are consecutive numbers."""

import threading
from collections import Counter


class Account:
    """A number is sent only once, so any duplicate is the work of a node or a client library."""

    def __init__(self):
        self.lock = threading.Lock()
        self.sent = 0
        self.acknowledged = set()
        self.reads = Counter()
        self.finished = set()
        self.violations = []

    def next_number(self):
        with self.lock:
            self.sent += 1
            return self.sent

    def acknowledge(self, numbers):
        with self.lock:
            self.acknowledged.update(numbers)

    def read(self, numbers):
        with self.lock:
            for number in numbers:
                self.expect(0 < number <= self.sent, f"{number} was read, but never sent")
                self.expect(number not in self.finished, f"{number} was finished, and read again")
                self.reads[number] += 1

    def read_all(self, numbers):
        """A reader has read from the start, so it must have found all its earlier records too."""
        self.check_stored(numbers, expected=self.reads.keys())
        self.read(set(numbers) - self.reads.keys())

    def finish(self, numbers):
        """The cluster has confirmed a commit or a settlement, so these must not come again."""
        with self.lock:
            self.finished.update(numbers)

    def expect(self, condition, violation):
        if not condition:
            self.violations.append(violation)

    def has_delivered_after(self, number):
        with self.lock:
            return any(it > number for it in self.acknowledged & self.reads.keys())

    def unread(self):
        with self.lock:
            return sorted(self.acknowledged - self.reads.keys())

    def check_stored(self, numbers, expected=None):
        """The log must have each acknowledged record, or each expected one, and none twice."""
        counts = Counter(numbers)
        missing = sorted((self.acknowledged if expected is None else expected) - counts.keys())
        repeated = [number for number, count in counts.items() if count > 1]
        self.expect(not missing, f"acknowledged, but not stored: {missing}")
        self.expect(not repeated, f"stored twice: {repeated}")

    def __str__(self):
        again = self.reads.total() - len(self.reads)
        counts = f"{self.sent} sent, {len(self.acknowledged)} acknowledged, {len(self.reads)} read"
        return f"{counts}, {again} delivered again"

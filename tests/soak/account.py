"""Compares what a load has written with what it has read."""

import collections
import itertools

from journal import events
from loads import CHANNEL, LOADS, LOG, STREAM


class Account:
    def __init__(self, directory, name):
        self.name, self.promise = name, LOADS[name].promise
        self.writes, self.reads, self.successes, self.wrong, self.errors = (
            [],
            [],
            [],
            [],
            [],
        )
        self.acknowledged, self.aborted, self.read_times = {}, set(), []
        for when, kind, fields in events(directory, name):
            if kind in ("wrong", "error"):
                (self.wrong if kind == "wrong" else self.errors).append(fields[0])
                continue
            numbers = tuple(map(int, fields))
            if kind == "try":
                self.writes.append(range(numbers[0], sum(numbers)))
            elif kind == "ack":
                self.acknowledged[numbers[0]] = numbers[1:]
            elif kind == "abort":
                self.aborted.add(numbers[0])
            elif kind == "read":
                self.reads.append((numbers[0], numbers[1:]))
                self.read_times.append(when)
            if kind in ("ack", "round"):
                self.successes.append(when)
        self.tried = set(itertools.chain.from_iterable(self.writes))
        self.seen = {number for number, _ in self.reads}

    def partitions(self):
        """Returns the offsets and numbers of each partition, in the order of their first reads."""
        found = collections.defaultdict(list)
        for number, (partition, offset) in dict.fromkeys(self.reads):
            found[partition].append((offset, number))
        return found.values()

    def lost(self):
        if self.promise != CHANNEL:
            return self.acknowledged.keys() - self.seen
        lost = set()
        for rows in self.partitions():
            numbers = {number for _, number in rows} & self.acknowledged.keys()
            lost |= {
                it
                for it in range(min(numbers, default=0), max(numbers, default=0))
                if it in self.acknowledged
            } - numbers
        return lost

    def findings(self):
        """Returns the numbers of the records that break each rule."""
        found = {
            "lost": self.lost(),
            "never written": self.seen - self.tried,
            "read after an abort": self.seen & self.aborted,
        }
        if self.name == "transactions":
            found["in a partial transaction"] = [
                it[0]
                for it in self.writes
                if 0 < len(self.seen.intersection(it)) < len(it)
            ]
        if self.promise in (LOG, STREAM, CHANNEL):
            found |= self.misplaced()
        return {rule: sorted(numbers) for rule, numbers in found.items() if numbers}

    def misplaced(self):
        distinct, found = set(self.reads), collections.defaultdict(list)
        copies = collections.Counter(number for number, _ in distinct)
        tenants = collections.Counter(place for _, place in distinct)
        found["stored twice"] = [
            number for number, count in copies.items() if count > 1
        ]
        found["at the offset of another record"] = [
            number for number, place in distinct if tenants[place] > 1
        ]
        found["not at the acknowledged offset"] = [
            number
            for number, place in distinct
            if self.acknowledged.get(number) not in (None, (), place)
        ]
        for rows in self.partitions():
            # A write with an unknown result can take effect after later ones.
            numbers = [
                number for _, number in sorted(rows) if number in self.acknowledged
            ]
            found["stored out of order"] += [
                after for before, after in itertools.pairwise(numbers) if after < before
            ]
            if self.promise == LOG:
                found["read out of order"] += [
                    after[1]
                    for before, after in itertools.pairwise(rows)
                    if after < before
                ]
        return found

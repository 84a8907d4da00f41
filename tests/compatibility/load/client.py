"""Runs a sender and a reader, each in its own thread."""

import itertools
import re
import threading
import traceback
from collections import Counter

from load.account import Account


class Client:
    """A subclass has `create`, and the steps `send` and `receive`, which are repeated."""

    # The name of the client, and of its topic.
    name = None
    # The exceptions that a restart can cause. Any other one fails the test.
    interruptions = ()
    interval = 0.2

    def __init__(self, cluster):
        self.cluster = cluster
        self.account = Account()
        self.errors = Counter()
        self.nodes = itertools.cycle(cluster.nodes.values())
        self.loops = {}

    def next_node(self):
        """Takes turns as a load balancer does, which notices a restart too late."""
        return next(it for it in self.nodes if it.process.returncode is None)

    def start(self):
        for step in (self.send, self.receive):
            stopping = threading.Event()
            thread = threading.Thread(target=self.repeat, args=(step, stopping), daemon=True)
            self.loops[step] = stopping, thread
            thread.start()

    def repeat(self, step, stopping):
        while not stopping.wait(self.interval):
            try:
                step()
            except self.interruptions as error:
                self.count(f"{step.__name__}: {type(error).__name__}: {error}")
            except Exception:
                self.account.violations.append(traceback.format_exc())
                return

    def count(self, error):
        self.errors[re.sub(r"\d{4,}", "N", " ".join(error.split()))[:200]] += 1

    def stop(self, step):
        stopping, thread = self.loops[step]
        stopping.set()
        thread.join()

    def flush(self):
        """Waits for the acknowledgements of what `send` has left in flight."""

    def close(self):
        """Ends the client without waiting for it, because the cluster may be broken."""
        for stopping, _ in self.loops.values():
            stopping.set()

    def stored(self):
        return self.cluster.ok(self.cluster.new, f"consume {self.name} --format raw").split()

    def audit(self):
        self.account.check_stored(map(int, self.stored()))

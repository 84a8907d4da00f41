"""Kills, pauses and restarts one node at a time, and notes the nodes that end by themselves."""

import random
import signal
import time

# A restart hides a leak, so this node is only paused.
SURVIVOR = "1"
KINDS = ["kill", "pause", "restart"]
MAX_INTERVAL = 240
FAST_INTERVAL = 80
STOP_TIMEOUT = 90
START_TIMEOUT = 180


def wait_for(condition, seconds):
    """Counts the attempts instead of the time, so that a pause of the machine uses none up."""
    for _ in range(seconds):
        if condition():
            return True
        time.sleep(1)
    return False


class Faults:
    def __init__(self, stage, journal, seed, seconds, is_fast):
        self.stage, self.journal, self.random = stage, journal, random.Random(seed)
        # A short run gets each kind of fault too.
        self.interval = min(FAST_INTERVAL if is_fast else MAX_INTERVAL, seconds / 6)
        self.kinds = []
        self.schedule()

    def schedule(self):
        self.due = time.monotonic() + self.interval * self.random.uniform(0.6, 1.2)

    def revive(self):
        for name, node in self.stage.all.items():
            if node.process.poll() is not None:
                self.journal.note(
                    "wrong", f"node {name} has ended with {node.process.returncode}"
                )
                self.start(name)

    def start(self, name):
        node = self.stage.all[name]
        node.spawn()
        if not wait_for(
            lambda: node.process.poll() is not None or node.is_ready(), START_TIMEOUT
        ):
            self.journal.note("wrong", f"node {name} is not ready after its start")

    def inject_if_due(self):
        if time.monotonic() < self.due:
            return
        self.kinds = self.kinds or self.random.sample(KINDS, len(KINDS))
        kind, seconds = self.kinds.pop(), self.random.randint(2, 15)
        name = self.random.choice(
            list(self.stage.all)
            if kind == "pause"
            else [it for it in self.stage.nodes if it != SURVIVOR]
        )
        node = self.stage.all[name]
        self.journal.note("fault", kind, name, seconds)
        if kind == "pause":
            node.process.send_signal(signal.SIGSTOP)
            time.sleep(seconds)
            node.process.send_signal(signal.SIGCONT)
        else:
            if kind == "restart":
                node.process.terminate()
                wait_for(lambda: node.process.poll() is not None, STOP_TIMEOUT)
                if node.process.returncode != 0:
                    self.journal.note(
                        "wrong",
                        f"node {name} has the status {node.process.returncode} after SIGTERM",
                    )
            node.kill()
            time.sleep(seconds)
            self.start(name)
        self.schedule()

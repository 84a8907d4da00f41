"""A producer and a group with their own count of the records."""

import os
import subprocess
import tempfile
import threading
import time
from collections import Counter

from shell import Failure, say

RECORDS_PER_SECOND = 50
RECORDS_PER_RUN = 250


class Ledger:
    """Sends numbers to the topic `orders`, which the group `billing` reads. No command may fail."""

    def __init__(self, **variables):
        self.environment = os.environ | variables
        self.sent, self.delivered, self.failures = {}, {}, []
        self.acknowledged = self.checked = 0
        self.errors = tempfile.TemporaryFile("w+")
        self.start()

    def quipu(self, arguments, **pipes):
        command = [os.environ["QUIPU"], *arguments.split()]
        return subprocess.Popen(command, env=self.environment, stderr=self.errors, text=True, bufsize=1, **pipes)

    def start(self):
        self.is_stopping = False
        self.consumer = self.quipu("consume orders --group billing --follow --format raw", stdout=subprocess.PIPE)
        self.producer = threading.Thread(target=self.produce, daemon=True)
        self.producer.start()
        threading.Thread(target=self.consume, args=[self.consumer], daemon=True).start()

    def produce(self):
        """Only the exit status of a run says that its records are acknowledged."""
        while not self.is_stopping:
            run = self.quipu("produce orders --key-separator =", stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
            try:
                with run.stdin:
                    for number in range(len(self.sent), len(self.sent) + RECORDS_PER_RUN):
                        self.sent[number] = time.monotonic()
                        run.stdin.write(f"{number % 101}={number}\n")
                        time.sleep(1 / RECORDS_PER_SECOND)
            except BrokenPipeError:
                pass
            if run.wait() != 0:
                self.failures.append(f"the producer has ended with status {run.returncode}")
                return
            self.acknowledged = len(self.sent)

    def consume(self, consumer):
        for line in consumer.stdout:
            self.delivered.setdefault(int(line), time.monotonic())
        if not self.is_stopping:
            self.failures.append(f"the consumer has ended with status {consumer.wait()}")

    def wait_for(self, is_reached, expected):
        deadline = time.monotonic() + 180
        while not is_reached() or self.failures:
            if self.failures or time.monotonic() > deadline:
                self.errors.seek(0)
                raise Failure(f"{self.failures or expected}:\n{self.errors.read()[-3000:]}")
            time.sleep(0.2)

    def catch_up(self, step):
        """Waits until the group has got a record from now, and all earlier ones."""
        numbers = range(self.checked, len(self.sent) + (not self.is_stopping))
        self.wait_for(lambda: all(it in self.delivered for it in numbers), "the group misses records")
        slowest = max((self.delivered[it] - self.sent[it] for it in numbers), default=0)
        say(f"ok: {step}; {len(numbers)} records, the slowest in {slowest:.1f} s")
        self.checked = numbers.stop

    def stop_and_audit(self):
        self.is_stopping = True
        self.wait_for(lambda: not self.producer.is_alive(), "the producer does not end")
        self.catch_up("the load has ended")
        self.consumer.terminate()
        self.consumer.wait()
        self.audit()

    def audit(self):
        reader = self.quipu("consume orders --format raw", stdout=subprocess.PIPE)
        stored = Counter(map(int, reader.stdout))
        expected = Counter(range(self.acknowledged))
        lost, surplus = (expected - stored).total(), (stored - expected).total()
        summary = f"{self.acknowledged} acknowledged, {lost} lost, {surplus} stored twice"
        if reader.wait() != 0 or lost or surplus or not stored:
            raise Failure(f"{summary}; the reader has ended with status {reader.returncode}")
        say(f"ok: {summary}")

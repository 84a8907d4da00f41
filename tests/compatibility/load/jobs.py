"""Clients that use the keyspace as job frameworks do."""

import hashlib

from redis.exceptions import NoScriptError

from load.redis import Commands

ENQUEUE_DUE = """
local due = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', '+inf')
for _, job in ipairs(due) do
  redis.call('ZREM', KEYS[1], job)
  redis.call('LPUSH', KEYS[2], job)
end
return #due
"""
COMPLETE = """
local removed = redis.call('LREM', KEYS[1], 0, ARGV[1])
return redis.call('HINCRBY', KEYS[2], ARGV[1], removed)
"""


class Framework(Commands):
    """One transaction enqueues a job and counts it twice, which shows a repeated or partial step.

    The nodes stop on SIGTERM and the worker reads each reply, so no pop may lose a job.
    """


    def create(self):
        keys = (f"{self.name}:{it}" for it in ("queue", "all", "total"))
        self.queue, self.jobs, self.total = keys

    def send(self):
        number = self.account.next_number()
        counts = (f"HINCRBY {self.jobs} {number} 1", f"INCR {self.total}")
        self.transaction(self.enqueuing(number).split(), *map(str.split, counts))
        self.account.acknowledge([number])

    def counted(self, key):
        """Returns each field of a hash as often as its value says."""
        return [int(it) for it, n in self.call(f"HGETALL {key}").items() for _ in range(int(n))]

    def audit(self):
        # A job whose reply was lost can still wait.
        self.receive()
        stored, total = self.counted(self.jobs), int(self.call(f"GET {self.total}"))
        self.account.check_stored(stored)
        self.account.expect(total == len(stored), f"{total} jobs were counted as {len(stored)}")
        differing = sorted(self.account.reads.keys() ^ set(stored))
        self.account.expect(not differing, f"either enqueued or run, but not both: {differing}")


class Jobs(Framework):
    """A worker takes jobs from a list with `BRPOP`, as those of Sidekiq and Celery do."""

    name = "jobs"

    def enqueuing(self, number):
        return f"LPUSH {self.queue} {number}"

    def receive(self):
        while popped := self.call(f"BRPOP {self.queue} 0.1"):
            self.account.read([int(popped[1])])
            self.account.finish([int(popped[1])])


class Scheduled(Framework):
    """A script moves jobs from a sorted set to a list. The worker keeps its job in a second list,
    until a script in a transaction records the result."""

    name = "scheduled"
    due, working, results = "scheduled:due", "scheduled:working", "scheduled:results"

    def enqueuing(self, number):
        return f"ZADD {self.due} {number} {number}"

    def evaluate(self, script, *keys):
        try:
            digest = hashlib.sha1(script.encode()).hexdigest()
            self.call(f"EVALSHA {digest} {len(keys)}", *keys)
        except NoScriptError:
            self.call("EVAL", script, len(keys), *keys)

    def receive(self):
        self.evaluate(ENQUEUE_DUE, self.due, self.queue)
        # A restart has interrupted the work on these jobs.
        for job in self.call(f"LRANGE {self.working} 0 -1"):
            self.work(job)
        while job := self.call(f"LMOVE {self.queue} {self.working} RIGHT LEFT"):
            self.work(job)

    def work(self, job):
        self.account.read([int(job)])
        complete = ["EVAL", COMPLETE, 2, self.working, self.results, job]
        runs, score = self.transaction(complete, ["ZSCORE", self.due, job])
        self.account.expect(runs == 1, f"{job} has {runs} results")
        self.account.expect(score is None, f"{job} has run, and is still scheduled")
        self.account.finish([int(job)])

    def audit(self):
        super().audit()
        self.account.check_stored(self.counted(self.results))
        left = self.call(f"EXISTS {self.due} {self.queue} {self.working}")
        self.account.expect(left == 0, f"{left} keys still have jobs")

"""A stream with a group, and the keyspace: a list, a script, pub/sub and keys that expire."""

import collections
import itertools
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

TIMEOUT = 30
MAX_STREAM_ENTRIES = 4000
KEY_SECONDS = 20
# The script gives each job a position, and returns it until the reader has confirmed that position.
# A reply that is lost with its node therefore loses no job.
NUMBER_JOBS = """
while true do
  local head = redis.call('LINDEX', KEYS[3], 0)
  if not head or tonumber(string.match(head, '^%d+')) > tonumber(ARGV[1]) then break end
  redis.call('LPOP', KEYS[3])
end
for _ = 1, 200 do
  local job = redis.call('LPOP', KEYS[2]) or redis.call('LPOP', KEYS[1])
  if not job then break end
  redis.call('RPUSH', KEYS[3], redis.call('INCR', KEYS[4]) .. ' ' .. job)
end
return redis.call('LRANGE', KEYS[3], 0, -1)
"""


def connect(worker):
    # A command that the client repeats could run twice.
    options = {
        "socket_timeout": TIMEOUT,
        "retry": Retry(NoBackoff(), 0),
        "protocol": 2,
        "decode_responses": True,
    }
    return redis.Redis("127.0.0.1", worker.port("redis"), **options)


def write(worker, add):
    with connect(worker) as client:
        for _ in worker.ticks(2):
            numbers, pipeline = worker.take(10), client.pipeline(transaction=False)
            for number in numbers:
                add(pipeline, worker.value(number))
            pipeline.execute()
            worker.acknowledged(numbers)


def add_entries(worker):
    write(
        worker,
        lambda pipeline, value: pipeline.xadd(
            worker.name, {"value": value}, maxlen=MAX_STREAM_ENTRIES
        ),
    )


def read_entries(worker):
    with connect(worker) as client:
        if not client.xinfo_groups(worker.name):
            client.xgroup_create(worker.name, "readers", "0")
        # A paused node can still run the read of an earlier connection, and leave entries pending.
        for start in itertools.cycle(["0", *">" * 9]):
            for _, entries in client.xreadgroup(
                "readers", "reader", {worker.name: start}, count=200, block=5000
            ):
                for entry, fields in entries:
                    worker.read(fields.get("value"), 0, entry.partition("-")[2])
                if entries:
                    client.xack(
                        worker.name, "readers", *(entry for entry, _ in entries)
                    )


def push(worker):
    write(worker, lambda pipeline, value: pipeline.rpush("jobs", value))


def pop(worker):
    with connect(worker) as client:
        script, position = client.register_script(NUMBER_JOBS), 0
        while True:
            for job in script(
                ["jobs", "jobs:taken", "jobs:numbered", "jobs:count"], [position]
            ):
                position, value = job.split(" ")
                worker.read(value, 0, position)
            client.blmove("jobs", "jobs:taken", 5)


def publish(worker):
    write(worker, lambda pipeline, value: pipeline.publish(worker.name, value))


def subscribe(worker):
    with connect(worker) as client, client.pubsub() as subscription:
        subscription.subscribe(worker.name)
        for message in subscription.listen():
            # The client can subscribe again by itself.
            if message["type"] == "subscribe":
                name, positions = time.time_ns(), itertools.count()
            else:
                worker.read(message["data"], name, next(positions))


def expire_keys(worker):
    """Writes enough to fill several segments of the keyspace, so that its compaction runs."""
    written = collections.deque()
    with connect(worker) as client:
        for _ in worker.ticks(2):
            started, value = time.time(), worker.value(time.time_ns()) * 16
            keys, pipeline = (
                [f"expiring:{started}:{index}" for index in range(10)],
                client.pipeline(),
            )
            for key in keys:
                pipeline.set(key, value, ex=KEY_SECONDS)
            pipeline.execute()
            written.append((time.time(), keys))
            is_stored = client.mget(keys) == [value] * len(keys)
            worker.expect(
                is_stored or time.time() > started + KEY_SECONDS - 1,
                f"{keys} are not stored",
            )
            while written and written[0][0] < time.time() - 2 * KEY_SECONDS:
                _, old = written.popleft()
                worker.expect(not client.exists(*old), f"{old} have not expired")
            worker.note("round")


def churn(worker):
    """Creates a stream with a group, a hash, a script and a subscription, all with a new name."""
    for _ in worker.ticks(20):
        with (
            connect(worker) as client,
            worker.round(client.delete) as name,
            client.pubsub() as subscription,
        ):
            subscription.psubscribe(f"{name}*")
            client.xgroup_create(name, name, "0", mkstream=True)
            entry = client.xadd(name, {"value": name})
            client.expire(name, 600)
            found = client.xreadgroup(name, name, {name: ">"}, block=10_000)
            worker.expect(
                found == [[name, [(entry, {"value": name})]]], f"{name} has {found}"
            )
            client.pipeline().hset(f"{name}:hash", name, name).expire(
                f"{name}:hash", KEY_SECONDS
            ).execute()
            worker.expect(
                client.eval(f"return '{name}'", 0) == name,
                f"the script {name} has another result",
            )

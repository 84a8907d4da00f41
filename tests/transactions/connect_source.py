"""Runs an exactly-once source on two workers of Kafka Connect, and kills a worker and a node."""

import json
import urllib.request

from applications import Site, java, require_same
from checks import check, require
from logins import properties
from nodes import free_port

TASKS = 3
WORKER = {
    "group.id": "connect",
    "exactly.once.source.support": "enabled",
    "config.storage.topic": "connect-configs",
    "offset.storage.topic": "connect-offsets",
    "status.storage.topic": "connect-status",
    "key.converter": "org.apache.kafka.connect.storage.StringConverter",
    "value.converter": "org.apache.kafka.connect.storage.StringConverter",
    "scheduled.rebalance.max.delay.ms": 0,
}
CONNECTOR = {
    "connector.class": "Numbers",
    "tasks.max": TASKS,
    "exactly.once.support": "required",
    "transaction.boundary": "interval",
    "transaction.boundary.interval.ms": 3000,
}


def rest(worker, method, path, body=None):
    """Returns the response of a worker, or None if the worker is not ready for the request."""
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(f"http://{worker}/{path}", data, {"Content-Type": "application/json"}, method=method)
    try:
        with urllib.request.urlopen(request, timeout=120) as response:
            return json.load(response)
    except OSError:
        return None


def start_worker(site, command):
    """Returns the worker's address, which is also its name."""
    worker = f"127.0.0.1:{free_port()}"
    file = site.files / f"{worker}.properties"
    file.write_text(properties({**WORKER, "bootstrap.servers": site.cluster.bootstrap, "listeners": f"http://{worker}"}))
    site.start(worker, [*command, "org.apache.kafka.connect.cli.ConnectDistributed", file])
    site.wait_until(lambda: rest(worker, "GET", "health"), "the worker did not start")
    return worker


def numbers(site, *flags):
    """Returns the numbers of each task."""
    records = site.cluster.records("numbers", "--skip-open-transactions", *flags)
    return [[int(value) for partition, _, value in records if partition == task] for task in range(TASKS)]


def written(site):
    return numbers(site, "--isolation", "uncommitted")


def wait_for_commits(site, when):
    """Waits until each task has committed more records than it has written so far."""
    before = written(site)
    site.wait_until(lambda: all(len(new) > len(old) for new, old in zip(numbers(site), before)), f"a task stalls {when}")


def has_young_transaction(site, worker):
    """Returns whether a task of the worker has just begun a transaction. The tasks commit at
    different times."""
    status = rest(worker, "GET", "connectors/numbers/status") or {"tasks": []}
    sent, committed = written(site), numbers(site)
    tasks = [task["id"] for task in status["tasks"] if task["worker_id"] == worker]
    return any(0 < len(set(sent[task])) - len(committed[task]) < 50 for task in tasks)


def run(binary):
    version, command = java("connect", "connect-runtime")
    text = f"a source of Kafka Connect {version} writes each record once, while the leader of two workers and a node are killed"
    with check(text), Site(binary, "numbers") as site:
        leader = start_worker(site, command)
        start_worker(site, command)
        site.wait_until(lambda: rest(leader, "PUT", "connectors/numbers/config", CONNECTOR), "the connector is refused")
        wait_for_commits(site, "at the start")
        site.wait_until(lambda: has_young_transaction(site, leader), "the worker begins no transaction")
        site.kill(leader)
        wait_for_commits(site, "after the worker was killed")
        site.cluster.kill(1)
        wait_for_commits(site, "after the node was killed")
        for found in numbers(site):
            require_same(found, range(len(found)))
        require(any(len(set(sent)) < len(sent) for sent in written(site)), "the kill has not aborted a transaction")

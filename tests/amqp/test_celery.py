"""Celery with its default settings and late acknowledgements."""

import contextlib
import sys
import time

import pytest
from celery import chain, chord, group

import brokers
import celery_app
from brokers import eventually
from client import Client

TIMEOUT = 60
pytestmark = pytest.mark.timeout(240)


class Site:
    """An application with its processes. The results are in SQLite unless `backend` is given."""

    def __init__(self, stack, port, directory, backend=None):
        self.port, self.directory = port, directory
        self.backend = backend or f"db+sqlite:///{directory}/results.db"
        self.app = stack.enter_context(celery_app.create(self.url(port), self.backend))
        self.app.set_current()
        if not backend:
            # Processes that create the tables at the same time can fail.
            self.app.AsyncResult("none").ready()

    def url(self, port):
        return f"amqp://guest:guest@127.0.0.1:{port}//"

    def start(self, *arguments, port=None):
        command = [sys.executable, "-B", celery_app.__file__, self.url(port or self.port), self.backend, *arguments]
        return brokers.running(command, cwd=self.directory)

    @contextlib.contextmanager
    def worker(self, name, port=None):
        with self.start("worker", "--concurrency=2", f"--hostname={name}@test", port=port):
            eventually(lambda: self.app.control.ping([f"{name}@test"]), "the worker does not answer", TIMEOUT)
            yield

    def task(self, name, *arguments):
        return self.app.tasks[name].s(*arguments)

    def hold(self, name):
        result = self.task("hold", name).delay()
        eventually((self.directory / f"{name}.started").exists, "the task does not start", TIMEOUT)
        return result

    def release(self, name):
        (self.directory / f"{name}.released").touch()

    def start_workflows(self):
        """Returns pairs of a pending result and its expected value."""
        sums = [self.task("add", number, number) for number in range(10)]
        return [
            (self.task("flaky", 2).delay(), 2),
            (chain(self.task("add", 1, 2), self.task("add", 3), self.task("add", 4)).delay(), 10),
            (group(task.clone() for task in sums).delay(), list(range(0, 20, 2))),
            (chord([task.clone() for task in sums], self.task("total")).delay(), 90),
        ]

    def check_beat(self):
        ticks = self.directory / "ticks"
        ticks.write_text("")
        with self.start("beat"):
            eventually(lambda: len(ticks.read_text()) >= 3, "beat's tasks do not run", TIMEOUT)


def check(workflows):
    assert [result.get(TIMEOUT, interval=0.05) for result, _ in workflows] == [expected for _, expected in workflows]


@pytest.fixture
def stack():
    with contextlib.ExitStack() as cleanup:
        yield cleanup


def test_workflows_beat_and_inspect(stack, port, tmp_path):
    site = Site(stack, port, tmp_path)
    with site.worker("one"):
        started, workflows = time.monotonic(), site.start_workflows()
        check(workflows[:1])
        assert time.monotonic() - started >= 1
        check(workflows)
        site.check_beat()
        held, inspector = site.hold("inspected"), site.app.control.inspect(["one@test"], timeout=TIMEOUT)
        assert held.id in [task["id"] for task in inspector.active()["one@test"]]
        assert [queue["name"] for queue in inspector.active_queues()["one@test"]] == ["celery"]
        site.release("inspected")
        held.get(TIMEOUT)


def test_the_task_of_a_lost_worker_runs_again(stack, port, tmp_path):
    site = Site(stack, port, tmp_path)
    with site.worker("lost"):
        held = site.hold("job")
    site.release("job")
    with site.worker("second"):
        assert held.get(TIMEOUT) == ["second@test", True]


def test_results_return_over_amqp(stack, port, tmp_path):
    site = Site(stack, port, tmp_path, "rpc://")
    with site.worker("one"):
        results = [site.task("add", number, 1).delay() for number in range(10)]
        assert [result.get(TIMEOUT) for result in results] == list(range(1, 11))


@pytest.mark.quipu
def test_delayed_tasks_do_not_block_a_worker(stack, port, tmp_path):
    """A worker raises its prefetch for each task that it holds, here beyond the initial 8.

    RabbitMQ 4 does not apply the new prefetch to the existing consumer, so its worker stalls.
    """
    site = Site(stack, port, tmp_path)
    with site.worker("one"):
        for _ in range(20):
            site.task("add", 0, 0).apply_async(countdown=3600)
        assert site.task("add", 1, 2).delay().get(TIMEOUT) == 3


@pytest.mark.quipu
def test_workflows_continue_when_the_leader_is_killed(stack, tmp_path):
    broker = stack.enter_context(brokers.quipu(3))
    with Client(broker.ports[1]) as client:
        client.queue("celery")
    leader = broker.settled_leader("celery")
    producer_port, worker_port = (port for number, port in broker.ports.items() if number != leader)
    site = Site(stack, producer_port, tmp_path)
    with site.worker("lost", worker_port):
        kept, workflows = site.hold("kept"), site.start_workflows()
        broker.cluster.kill(leader)
        check(workflows + site.start_workflows())
        site.release("kept")
        assert kept.get(TIMEOUT) == ["lost@test", False]
        site.check_beat()
        held = site.hold("job")
    site.release("job")
    with site.worker("second", worker_port):
        assert held.get(TIMEOUT) == ["second@test", True]
        eventually(lambda: broker.is_empty("celery"), "tasks were not acknowledged", TIMEOUT)

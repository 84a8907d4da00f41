"""Celery with its results in the keyspace, Laravel's queue, and the adapter for Rails."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time

import pytest
import redis
from celery import chain, chord, group

import servers
from servers import ROOT, eventually, free_port, running

sys.path.append(str(ROOT / "deploy/celery"))
import celery_app

pytestmark = pytest.mark.timeout(240)
AMQP_PORT = free_port()
URL = f"amqp://127.0.0.1:{AMQP_PORT}"
TIMEOUT = 90
RAILS = ["ruby", "-I", ROOT / "deploy/rails", servers.HERE / "jobs.rb"]


@pytest.fixture(scope="module")
def server():
    with servers.quipu(1, "--amqp-listen", f"127.0.0.1:{AMQP_PORT}") as started:
        yield started


def test_the_recipe_for_celery_runs_as_printed(server, tmp_path):
    recipe = re.search("```text\n([^`]*quipu_backend:[^`]*)```", (ROOT / "docs/migrating.md").read_text())[1]
    lines = ["import celery", f"app = celery.Celery(broker={URL!r})", recipe.replace("6379", str(server.ports[1]))]
    (tmp_path / "jobs.py").write_text("\n".join([*lines, "@app.task", "def double(number): return 2 * number"]))
    shutil.copy(ROOT / "deploy/celery/quipu_backend.py", tmp_path)
    worker = [os.path.join(os.path.dirname(sys.executable), "celery"), "-A", "jobs", "worker", "--pool=solo"]
    with running(worker, cwd=tmp_path):
        call = [sys.executable, "-c", f"import jobs; print(jobs.double.delay(21).get({TIMEOUT}))"]
        assert subprocess.check_output(call, cwd=tmp_path) == b"42\n"


def test_celery_stores_results_and_runs_chords(server, tmp_path):
    backend = f"quipu_backend:Backend+redis://127.0.0.1:{server.ports[1]}"
    worker = [sys.executable, "-B", celery_app.__file__, URL, backend, "worker", "--concurrency=2"]
    with celery_app.create(URL, backend) as app, running(worker, cwd=tmp_path, env={**os.environ, "PYTHONPATH": ROOT / "deploy/celery"}):
        app.set_current()
        add, total, flaky = (app.tasks[name].s for name in ("add", "total", "flaky"))
        assert chain(add(1, 2), add(4))().get(TIMEOUT) == 7
        assert group(add(it, it) for it in range(4))().get(TIMEOUT) == [0, 2, 4, 6]
        assert chord([add(1, 1), flaky(2), add(3, 3)])(total()).get(TIMEOUT) == 10
        failed = add(1, "a").delay()
        assert isinstance(failed.get(TIMEOUT, propagate=False), TypeError)
        with redis.Redis("127.0.0.1", server.ports[1]) as client:
            assert 86_000 < client.ttl(f"celery-task-meta-{failed.id}") <= 86_400
            failed.forget()
            assert not client.exists(f"celery-task-meta-{failed.id}")


def test_rails_jobs_run_now_later_and_again(server, tmp_path):
    log = tmp_path / "log"
    env, started = {**os.environ, "RABBITMQ_URL": URL}, time.time()
    subprocess.run([*RAILS, "enqueue"], env=env, check=True, timeout=TIMEOUT)

    def dead_letters():
        return json.loads(servers.command(server, "queue", "describe", "default.dead", "--json"))["waiting"]

    with log.open("w") as output, running([*RAILS, "work"], env=env, stdout=output) as worker:
        eventually(lambda: len(log.read_text().splitlines()) == 10 and dead_letters() == 2, f"see {log}", TIMEOUT)
        subprocess.run([*RAILS, "retry"], env=env, check=True, timeout=TIMEOUT)
        eventually(lambda: len(log.read_text().splitlines()) == 12 and dead_letters() == 2, f"see {log}", TIMEOUT)
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(TIMEOUT) == 0
    runs = [line.split() for line in log.read_text().splitlines()]
    assert sorted(name for name, _ in runs) == ["at"] + ["broken"] * 4 + ["fatal"] * 2 + ["flaky"] * 3 + ["in", "now"]
    times = {name: float(at) - started for name, at in runs}
    assert times["in"] >= 3 and times["at"] >= 4 and times["flaky"] >= 2
    assert json.loads(servers.command(server, "queue", "describe", "default", "--json"))["locked"] == 0


def test_rails_enqueues_after_a_restart_of_the_broker(tmp_path):
    port = free_port()
    node = servers.brokers.Node(os.environ["QUIPU"], tmp_path, arguments=("dev", *servers.brokers.flags(port)))
    env = {**os.environ, "RABBITMQ_URL": f"amqp://127.0.0.1:{port}"}
    with running([*RAILS, "each-line"], env=env, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as program:
        for count in (2, 4):
            node.spawn()
            node.wait()
            for _ in range(2):
                print("job", file=program.stdin, flush=True)
                assert program.stderr.readline() == "enqueued\n", program.stderr.read()
            assert json.loads(servers.command(node, "queue", "describe", "default", "--json"))["waiting"] == count
            node.kill()


def test_laravel_runs_each_due_job_and_sees_each_refusal(server):
    program = ["php", "-d", "memory_limit=1G", servers.HERE / "laravel.php", str(server.ports[1])]
    counts = json.loads(subprocess.check_output([*program, "600x30000", "1x9000000", "1x17000000", "1x30000000"]))
    assert counts == {"accepted": 601, "refused": 2, "finished": 601}

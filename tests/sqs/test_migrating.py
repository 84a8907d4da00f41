"""Runs the snippets of docs/migrating.md. Each must print the job that it has sent."""

import contextlib
import os
import pathlib
import re
import shutil
import socket
import sys

import pytest

from endpoint import free_port, running, single_node, wait_for

ROOT = pathlib.Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/migrating.md").read_text()
SYSTEMS = ["RabbitMQ", "Amazon SQS", "Celery", "Sidekiq", "Redis Streams"]
LANGUAGES = {"python": ("jobs.py", [sys.executable, "-u"]), "ruby": ("jobs.rb", ["ruby"])}


def snippets(system):
    """Returns the language and the code for the other system, and those for Quipu."""
    section = PAGE.split(f"\n## From {system}\n")[1].split("\n## ")[0]
    found = re.findall(r"```(python|ruby)\n(.*?)```", section, re.DOTALL)
    return found[0], found[-1]


def run(snippet, ports, env, folder):
    language, code = snippet
    for documented, actual in ports.items():
        code = re.sub(rf"\b{documented}\b", str(actual), code)
    name, interpreter = LANGUAGES[language]
    if not shutil.which(interpreter[0]):
        pytest.fail(f"{interpreter[0]} is not installed")
    (folder / name).write_text(code)
    shutil.copy(ROOT / "deploy/rails/quipu_adapter.rb", folder)
    env = {**env, "PATH": f"{folder}:{os.path.dirname(sys.executable)}:{env['PATH']}"}
    worker = re.search(r"# Run: (.*)", code)
    command, log = worker[1].split() if worker else [*interpreter, name], folder / "output"
    with log.open("w") as output, running(command, cwd=folder, env=env, stdout=output, stderr=output) as process:
        wait_for(lambda: process.poll() is not None or worker and "resize 1.png" in log.read_text(), f"see {log}")
        assert not process.returncode and "resize 1.png" in log.read_text(), log.read_text()


@pytest.mark.parametrize("system", SYSTEMS)
def test_quipu(system, tmp_path):
    amqp, redis = free_port(), free_port()
    with single_node("--amqp-listen", f"127.0.0.1:{amqp}", "--redis-listen", f"127.0.0.1:{redis}", checks_signatures=False) as env:
        port = env.pop("AWS_ENDPOINT_URL").rsplit(":")[-1]
        run(snippets(system)[1], {9324: port, 5672: amqp, 6379: redis}, env, tmp_path)


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture(scope="module")
def peer_ports(tmp_path_factory):
    folder = tmp_path_factory.mktemp("peers")
    redis, amqp, epmd = free_port(), free_port(), free_port()
    env = {
        **os.environ,
        "HOME": str(folder),
        "ERL_EPMD_PORT": str(epmd),
        "RABBITMQ_NODENAME": "peer@localhost",
        "RABBITMQ_NODE_PORT": str(amqp),
        "RABBITMQ_DIST_PORT": str(free_port()),
        **{f"RABBITMQ_{name}": str(folder / name) for name in ("MNESIA_BASE", "LOG_BASE", "ENABLED_PLUGINS_FILE")},
    }
    servers = {redis: ["redis-server", "--port", str(redis)], epmd: ["epmd"], amqp: ["/usr/lib/rabbitmq/bin/rabbitmq-server"]}
    with contextlib.ExitStack() as stack:
        for port, command in servers.items():
            stack.enter_context(running(command, cwd=folder, env=env))
            wait_for(lambda: is_listening(port), f"{command[0]} did not start")
        yield {6379: redis, 5672: amqp}


@pytest.mark.parametrize("system", SYSTEMS)
def test_peer(system, peer_ports, tmp_path):
    # The code for Amazon SQS reaches this node through AWS_ENDPOINT_URL.
    with single_node() as env:
        env["REDIS_URL"] = f"redis://127.0.0.1:{peer_ports[6379]}"
        run(snippets(system)[0], peer_ports, env, tmp_path)

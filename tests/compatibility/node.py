"""Runs one node of any release on loopback ports."""

import atexit
import os
import signal
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent / "interop"))
from nodes import free_port

PATIENCE = 300

commands, starting = set(), threading.Lock()


def binaries():
    """Returns the absolute paths of the release's binary and of the current one."""
    if "OLD" not in os.environ:
        sys.exit("set OLD to the binary of a release")
    current = os.environ.get("QUIPU", Path(__file__).parents[2] / "target/debug/quipu")
    return os.path.abspath(os.environ["OLD"]), os.path.abspath(current)


def free_address():
    return f"127.0.0.1:{free_port()}"


def until(what, probe):
    """Returns the first true result of `probe`."""
    deadline = time.monotonic() + PATIENCE
    while not (result := probe()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.2)
    return result


def run(binary, brokers, arguments, text="", directory=None):
    with starting:
        process = subprocess.Popen(
            [binary, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            cwd=directory,
            env={**os.environ, "QUIPU_BROKER": brokers},
        )
        commands.add(process)
    output = process.communicate(text, timeout=2 * PATIENCE)
    commands.remove(process)
    return subprocess.CompletedProcess(process.args, process.returncode, *output)


@atexit.register
def kill_commands():
    """After a failure, the threads of the load still wait for commands, and would start more."""
    starting.acquire()
    for process in commands.copy():
        process.kill()


class Node:
    """The addresses stay the same for each start."""

    def __init__(self, data, address=free_address):
        self.data = data
        self.log = data.with_suffix(".log")
        self.grpc, self.kafka, self.http, self.sqs = (address() for _ in range(4))
        self.amqp, self.redis, self.schemas = (address() for _ in range(3))
        self.process = None

    def start(self, binary, command, *arguments, directory=None):
        options = ["--data-dir", self.data, "--grpc-listen", self.grpc]
        options += ["--kafka-listen", self.kafka, "--http-listen", self.http]
        # A release without an endpoint ignores its variable, but would refuse its option.
        environment = {**os.environ, "QUIPU_SQS_LISTEN": self.sqs}
        environment |= {"QUIPU_AMQP_LISTEN": self.amqp, "QUIPU_REDIS_LISTEN": self.redis}
        environment["QUIPU_SCHEMA_LISTEN"] = self.schemas
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [binary, command, *options, *arguments],
                stdout=log,
                stderr=log,
                env=environment,
                cwd=directory,
            )

    def obstacle(self):
        """Returns why the node is not ready, or None if it is."""
        try:
            urllib.request.urlopen(f"http://{self.http}/readyz", timeout=PATIENCE).close()
        except urllib.error.HTTPError as error:
            return error.read().decode()
        except OSError as error:
            return str(error)
        return None

    def is_ready(self):
        return self.obstacle() is None

    def wait_healthy(self, binary):
        status = ["cluster", "status"]
        until(f"the start of {self.data}", lambda: run(binary, self.grpc, status).returncode == 0)

    def ok(self, binary, command, text=""):
        done = run(binary, self.grpc, command.split(), text)
        assert done.returncode == 0, f"{binary} {command}: {done.stderr}"
        return done.stdout

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(PATIENCE) == 0, self.log.read_text()

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()
